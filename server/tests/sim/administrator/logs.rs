//! Gives each simulated member a log of its own, with the JSON lines that the oracle reads.
//!
//! All members share one thread, so the runtime in which an event occurs tells whose it is.

use std::cell::RefCell;
use std::fmt::{Debug, Write as _};
use std::rc::Rc;

use serde_json::Value;
use tokio::runtime::{Handle, Id};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

pub(super) type Log = Rc<RefCell<String>>;

thread_local! {
    static LOGS: RefCell<Vec<(Id, Log)>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn start() {
    let filter = Targets::new().with_target("ballast", Level::INFO);
    tracing_subscriber::registry()
        .with(filter)
        .with(Lines)
        .init();
}

/// Sends the events of the present runtime to `log`.
pub(super) fn attach(log: &Log) {
    LOGS.with_borrow_mut(|logs| logs.push((Handle::current().id(), Rc::clone(log))));
}

/// A process that has ended logs nothing more, although its tasks have yet to be dropped.
pub(super) fn detach(log: &Log) {
    LOGS.with_borrow_mut(|logs| logs.retain(|(_, attached)| !Rc::ptr_eq(attached, log)));
}

fn present_log() -> Option<Log> {
    let runtime = Handle::try_current().ok()?.id();
    LOGS.with_borrow(|logs| Some(Rc::clone(&logs.iter().find(|(id, _)| *id == runtime)?.1)))
}

struct Lines;

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let Some(log) = present_log() else { return };
        let level = event.metadata().level().as_str().to_lowercase();
        let seconds = turmoil::sim_elapsed().unwrap_or_default().as_secs_f32();
        let caller = event.metadata().target();

        let mut line = Line(format!(
            r#"{{"level":"{level}","ts":{seconds:.3},"caller":"{caller}""#
        ));
        event.record(&mut line);
        log.borrow_mut().push_str(&(line.0 + "}\n"));
    }
}

struct Line(String);

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        write!(self.0, r#","{field}":{}"#, Value::from(value)).unwrap();
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
