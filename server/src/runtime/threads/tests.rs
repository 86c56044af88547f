//! Tests where tasks run, on real runtimes.

use std::sync::{Barrier, mpsc};

use tokio::task::yield_now;
use tokio::time::sleep;

use super::load::{BUSY_WINDOW, CALM_WINDOW};
use super::*;
use crate::runtime::clock;

const PATIENCE: Duration = Duration::from_mins(1);

fn is_on_pool() -> bool {
    std::thread::current().name() == Some("pool")
}

/// Keeps the thread from sleeping until this task has moved.
async fn work_until_on_pool() {
    while !is_on_pool() {
        let start = clock::now();
        while clock::now() < start + Duration::from_micros(200) {}
        yield_now().await;
    }
}

async fn rest_until_on_main() {
    while is_on_pool() {
        sleep(CALM_WINDOW / 10).await;
    }
}

fn spawn(threads: &Threads, task: impl Future<Output = ()> + Send + 'static) {
    let _on_main = threads.main.enter();
    spawn_movable(task);
}

/// Runs a movable task to its end.
fn run<T: Send + 'static>(threads: &Threads, task: impl Future<Output = T> + Send + 'static) -> T {
    let (ended, end) = mpsc::channel();
    spawn(threads, async move { drop(ended.send(task.await)) });
    end.recv_timeout(PATIENCE).unwrap()
}

#[test]
fn a_task_follows_the_load_and_its_timer_still_wakes_it() {
    let threads = Threads::start(Some(2)).unwrap();
    let moves = run(&threads, async {
        let mut moves = Vec::new();
        let task = std::pin::pin!(async {
            for _ in 0..2 {
                let mut made_on_main = Box::pin(sleep(4 * BUSY_WINDOW));
                let _ = futures::poll!(&mut made_on_main);
                work_until_on_pool().await;
                made_on_main.await;
                rest_until_on_main().await;
            }
        });
        noticing_moves(task, || moves.push(is_on_pool())).await;
        moves
    });
    assert_eq!(moves[..4], [true, false, true, false]);
}

#[test]
fn other_tasks_go_on_beside_one_that_may_block_on_either_side_of_one_core() {
    for is_busy in [false, true] {
        let threads = Threads::start(Some(1)).unwrap();
        let answer = run(&threads, async move {
            if is_busy {
                work_until_on_pool().await;
            }
            let (answered, answer) = mpsc::channel();
            tokio::spawn(async move {
                sleep(Duration::from_millis(1)).await;
                answered.send(()).unwrap();
            });
            may_block(|| answer.recv_timeout(PATIENCE / 2))
        });
        assert_eq!(answer, Ok(()));
    }
}

#[test]
fn clients_that_block_without_a_limit_get_bounded_threads_and_leave_the_main_thread_free() {
    let threads = Threads::start(Some(1)).unwrap();
    let bound = BLOCKING_THREADS + BLOCKING_THREADS_PER_CORE * cores();
    let disk = Arc::new(parking_lot::Mutex::new(()));
    let stall = disk.lock();
    for _ in 0..10 * bound {
        let disk = Arc::clone(&disk);
        spawn(&threads, async move { may_block(|| drop(disk.lock())) });
    }

    // This is queued behind all of them, and may block too, as apply does.
    let (beat, heartbeat) = mpsc::channel();
    threads
        .main
        .spawn(async move { may_block(|| beat.send(())) });
    assert_eq!(heartbeat.recv_timeout(PATIENCE), Ok(()));
    // Each thread holds one in its `Place`.
    assert!(Arc::strong_count(&threads.shared) < 2 * bound);
    drop(stall);
}

#[test]
fn a_future_that_waits_for_input_holds_no_permit() {
    let threads = Threads::start(Some(1)).unwrap();
    let received = run(&threads, async {
        let (permits, (sender, receiver)) = (Semaphore::new(1), tokio::sync::oneshot::channel());
        let waits = poll_blocking(&permits, receiver);
        let sends = poll_blocking(&permits, async { sender.send(7) });
        futures::join!(waits, sends).0
    });
    assert_eq!(received, Ok(7));
}

#[test]
fn the_threads_of_a_burst_end_although_some_work_goes_on_blocking() {
    const BURST: usize = 30;
    let threads = Threads::start(Some(2)).unwrap();
    let shared = Arc::downgrade(&threads.shared);
    // Each thread holds one in its `Place`.
    let count = move || shared.strong_count();
    let has_shrunk = run(&threads, async move {
        let all_block = Arc::new(Barrier::new(BURST));
        let tasks = std::iter::repeat_n(all_block, BURST)
            .map(|all_block| tokio::spawn(async move { may_block(|| all_block.wait()) }));
        futures::future::try_join_all(tasks).await.unwrap();
        let deadline = clock::now() + PATIENCE / 2;
        while count() >= BURST && clock::now() < deadline {
            may_block(|| std::thread::sleep(Duration::from_millis(100)));
            yield_now().await;
        }
        count() < BURST
    });
    assert!(has_shrunk);
}

#[test]
fn a_task_with_a_timer_of_the_pool_is_dropped_at_the_stop_without_a_panic() {
    struct Report(mpsc::Sender<bool>);
    impl Drop for Report {
        fn drop(&mut self) {
            self.0.send(std::thread::panicking()).unwrap();
        }
    }
    let threads = Threads::start(Some(2)).unwrap();
    let (report, reports) = mpsc::channel();
    spawn(&threads, async move {
        let report = Report(report);
        work_until_on_pool().await;
        let mut made_on_pool = Box::pin(sleep(10 * PATIENCE));
        rest_until_on_main().await;
        let _ = futures::poll!(&mut made_on_pool);
        report.0.send(false).unwrap();
        made_on_pool.await;
    });
    reports.recv_timeout(PATIENCE).unwrap();
    threads.stop(PATIENCE);
    assert_eq!(reports.recv_timeout(PATIENCE), Ok(false));
}
