#!/usr/bin/env bash
# base2histogram: the first histogram of a process takes 26 MB.
#
# Expected: a histogram takes about 2 KB, as its documentation says.
# Happens: the first histogram also builds lookup tables for all 16 supported widths, although it
# only needs the tables for its own width. The tables stay in memory until the process exits.
#
# Seen with base2histogram 0.2.3 on 2026-12-22:
#   first histogram: 26807240 bytes
#   second histogram: 2144 bytes
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cargo init --quiet --vcs none --name finding
cargo add --quiet base2histogram@=0.2.3
cat > src/main.rs <<'RUST'
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use base2histogram::Histogram;

struct CountingAllocator;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn record_one_value() -> (Histogram, usize) {
    let before = ALLOCATED.load(Relaxed);
    let mut histogram = Histogram::new();
    histogram.record(5);
    (histogram, ALLOCATED.load(Relaxed) - before)
}

fn main() {
    let (_first, first_bytes) = record_one_value();
    let (_second, second_bytes) = record_one_value();
    println!("first histogram: {first_bytes} bytes");
    println!("second histogram: {second_bytes} bytes");
    if first_bytes < 1_000_000 {
        eprintln!("The behaviour has changed: the first histogram takes less than 1 MB.");
        std::process::exit(1);
    }
}
RUST
cargo run --quiet
