//! The server's allocator: mimalloc, with a frugal mode for members that have little memory.
//!
//! mimalloc keeps freed memory for a second. It also puts blocks of 84 to 512 KiB into pages of
//! 4 MiB, one or more for each size and thread, which a single block keeps resident. With large
//! values either can hold 100 MiB. In the frugal mode such a block is enlarged until it gets a page
//! of its own. The added bytes are never touched, and so take address space but no memory.
//!
//! `ulimit -d` and `-v` count address space, of which the shared pages would waste even more. Under
//! those limits the block is aligned until it gets a mapping of its own, which costs system calls.

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use mimalloc::MiMalloc;
use rustix::process::{Resource, getrlimit};

/// The sizes that share large pages, by mimalloc's `MI_MEDIUM_MAX_OBJ_SIZE` and
/// `MI_LARGE_MAX_OBJ_SIZE`. The first is rounded down to a size class.
const SHARING_SIZES: RangeInclusive<usize> = (80 << 10) + 1..=512 << 10;
/// Above `MI_PAGE_MAX_OVERALLOC_ALIGN`, mimalloc maps a block directly.
const MAPPED_ALIGN: usize = 128 << 10;
/// `mi_option_purge_delay`, which the bindings do not name.
const PURGE_DELAY: c_int = 15;

static IS_FRUGAL: AtomicBool = AtomicBool::new(false);
static HAS_ULIMIT: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn mi_option_set(option: c_int, value: c_long);
}

/// From now on, returns freed memory at once. That costs page faults for each large block. Call it
/// before other threads allocate.
pub fn be_frugal() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: it stores a number in mimalloc's table of options, after a check of the index.
        unsafe { mi_option_set(PURGE_DELAY, 0) };
    }

    let is_limited = |resource| getrlimit(resource).current.is_some();
    HAS_ULIMIT.store(
        is_limited(Resource::Data) || is_limited(Resource::As),
        Relaxed,
    );
    IS_FRUGAL.store(true, Relaxed);
}

/// Returns what C libraries have freed. glibc would keep 10 MiB of zstd's training.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and locks each of glibc's arenas while it works on that.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// The layout with which a block shares no page. None if the block is allocated as it is.
#[inline]
fn isolated(size: usize, align: usize) -> Option<Layout> {
    if !SHARING_SIZES.contains(&size) || !IS_FRUGAL.load(Relaxed) {
        None
    } else if HAS_ULIMIT.load(Relaxed) {
        Layout::from_size_align(size, align.max(MAPPED_ALIGN)).ok()
    } else {
        Layout::from_size_align(SHARING_SIZES.end() + 1, align).ok()
    }
}

#[derive(Debug)]
pub struct Allocator;

// SAFETY: every block comes from mimalloc, with at least its alignment and its size. mimalloc frees
// and resizes a block by its address alone, so it does not matter whether that one was isolated.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let layout = isolated(layout.size(), layout.align()).unwrap_or(layout);
        // SAFETY: the size is the caller's or larger, so it is not zero.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`. Only the caller's bytes are written, and only to a block.
        unsafe {
            let Some(isolated) = isolated(layout.size(), layout.align()) else {
                return MiMalloc.alloc_zeroed(layout);
            };
            let block = MiMalloc.alloc(isolated);
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller has the block from this allocator.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above. The copy is between two blocks, and fits the smaller one.
        unsafe {
            let Some(isolated) = isolated(size, layout.align()) else {
                return MiMalloc.realloc(block, layout, size);
            };
            // mimalloc would copy the old block's added bytes too, which makes them resident.
            let moved = MiMalloc.alloc(isolated);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(size));
                MiMalloc.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    #[global_allocator]
    static ALLOCATOR: super::Allocator = super::Allocator;

    fn anonymous_kib() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
        words.nth(1).unwrap().parse().unwrap()
    }

    /// Also fails if a new mimalloc has other sizes, or another number for its option.
    #[test]
    fn blocks_keep_their_bytes_and_a_few_survivors_keep_no_other_memory() {
        super::be_frugal();
        rustix::thread::disable_transparent_huge_pages(true).unwrap();
        let before = anonymous_kib();
        let sizes = (0..400).map(|number| (81 + number) << 10);
        let mut blocks: Vec<_> = sizes.map(|size| vec![0_u8; size]).collect();
        for (number, block) in blocks.iter_mut().enumerate() {
            let size = block.len();
            assert!(*block == vec![0; size]);
            block.fill(number as u8);
            block.resize(2 * size, 1);
            block.truncate(size);
            block.shrink_to_fit();
            assert!(*block == vec![number as u8; size]);
        }
        let survivors: Vec<_> = blocks.into_iter().step_by(8).collect();
        let live = survivors.iter().map(Vec::len).sum::<usize>() >> 10;
        let held = anonymous_kib() - before;
        assert!(held < 2 * live, "{held} KiB are held for {live} KiB");
    }
}
