//! The server's allocator: mimalloc, with a frugal mode for members that have little memory.
//!
//! mimalloc keeps freed memory for a second. It also puts blocks of 84 to 512 KiB into pages of
//! 4 MiB, one or more for each size and thread, which a single block keeps resident. With large
//! values either can hold 100 MiB. In the frugal mode such a block is enlarged until it gets a page
//! of its own. The added bytes are never touched, and so take address space but no memory.
//!
//! `ulimit -d` and `-v` count address space, of which the shared pages would waste even more. Under
//! those limits the block gets a mapping of its own, which costs system calls.
//!
//! Never ask mimalloc 3.3 for an alignment above 64 KiB. It enters such a block into its map of
//! pages with one slice too many. It then forgets the neighbour, whose bytes a `realloc` loses.

pub mod socket;

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long};
use std::ops::RangeInclusive;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use mimalloc::MiMalloc;
use rustix::process::{Resource, getrlimit};

/// The sizes that share large pages, by mimalloc's `MI_MEDIUM_MAX_OBJ_SIZE` and
/// `MI_LARGE_MAX_OBJ_SIZE`. The first is rounded down to a size class.
const SHARING_SIZES: RangeInclusive<usize> = (80 << 10) + 1..=512 << 10;
/// Every mapping has at least this alignment.
const MAPPING_ALIGN: usize = 4096;
/// `mi_option_purge_delay`, which the bindings do not name.
const PURGE_DELAY: c_int = 15;

static IS_FRUGAL: AtomicBool = AtomicBool::new(false);
static HAS_ULIMIT: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn mi_option_set(option: c_int, value: c_long);
    fn mi_is_in_heap_region(block: *const u8) -> bool;
}

/// From now on, returns freed memory at once. That costs page faults for each large block. Call it
/// before other threads allocate.
pub fn be_frugal() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: it stores a number in mimalloc's table of options, after a check of the index.
        unsafe { mi_option_set(PURGE_DELAY, 0) };
    }

    let is_limited = |resource| getrlimit(resource).current.is_some();
    // This is never taken back, because mapped blocks may exist.
    HAS_ULIMIT.fetch_or(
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

/// Whether a new block of this size must share no page.
#[inline]
fn needs_isolation(size: usize, align: usize) -> bool {
    SHARING_SIZES.contains(&size) && align <= MAPPING_ALIGN && IS_FRUGAL.load(Relaxed)
}

/// Allocates a block that [`needs_isolation`]. Returns null if there is no memory.
fn allocate_isolated(size: usize, align: usize) -> *mut u8 {
    if !HAS_ULIMIT.load(Relaxed) {
        let enlarged = Layout::from_size_align(SHARING_SIZES.end() + 1, align);
        // SAFETY: the size is not zero.
        return enlarged.map_or(null_mut(), |layout| unsafe { MiMalloc.alloc(layout) });
    }

    let access = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel chooses the address, so no other mapping changes.
    match unsafe { libc::mmap(null_mut(), size, access, kind, -1, 0) } {
        libc::MAP_FAILED => null_mut(),
        block => block.cast(),
    }
}

/// Whether the block has a mapping of its own. One from before [`be_frugal`] has none.
#[inline]
fn is_mapped(block: *mut u8, size: usize) -> bool {
    // SAFETY: mimalloc looks up the address, and does not read from it.
    SHARING_SIZES.contains(&size)
        && HAS_ULIMIT.load(Relaxed)
        && !unsafe { mi_is_in_heap_region(block) }
}

#[derive(Debug)]
pub struct Allocator;

// SAFETY: every block has at least its alignment and its size, and returns to where it came from.
// mimalloc frees and resizes a block by its address alone, so it may have been enlarged.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if needs_isolation(layout.size(), layout.align()) {
            return allocate_isolated(layout.size(), layout.align());
        }
        // SAFETY: the caller's size is not zero.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`. Only the caller's bytes are written, and only to a block.
        unsafe {
            if !needs_isolation(layout.size(), layout.align()) {
                return MiMalloc.alloc_zeroed(layout);
            }
            let block = allocate_isolated(layout.size(), layout.align());
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller has the block from this allocator, and a mapping is never resized.
        unsafe {
            if is_mapped(block, layout.size()) {
                libc::munmap(block.cast(), layout.size());
            } else {
                MiMalloc.dealloc(block, layout);
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above. The caller promises that the new layout is valid. The copy is between
        // two blocks, and fits the smaller one.
        unsafe {
            if !needs_isolation(size, layout.align()) && !is_mapped(block, layout.size()) {
                return MiMalloc.realloc(block, layout, size);
            }

            // mimalloc would copy the old block's added bytes too, which makes them resident.
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(size));
                self.dealloc(block, layout);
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
