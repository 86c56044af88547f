//! Runs one fuzz target under libFuzzer. The script `run` builds and starts this program.
//!
//! `BALLAST_FUZZ_TARGET` names the target; without it, the program lists them. The target's seeds
//! are written into the folder `BALLAST_FUZZ_SEEDS`. All arguments are libFuzzer's.

#![no_main]

mod grpc;
#[path = "../tests/wire/fuzz/targets/mod.rs"]
mod targets;

use std::ffi::{c_char, c_int};
use std::path::Path;
use std::sync::OnceLock;
use std::{env, fs, panic, process};

use targets::Target;

static CHOSEN: OnceLock<Target> = OnceLock::new();

/// libFuzzer's `main` calls this first.
#[unsafe(export_name = "LLVMFuzzerInitialize")]
extern "C" fn initialize(_count: *mut c_int, _arguments: *mut *mut *mut c_char) -> c_int {
    // libFuzzer saves the input at an abort. A member would survive the panic of a single task.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        report(panic);
        process::abort();
    }));

    let mut all = targets::WITHOUT_MEMBER.into_iter().chain([grpc::TARGET]);
    let Ok(name) = env::var("BALLAST_FUZZ_TARGET") else {
        all.for_each(|target| println!("{}", target.name));
        process::exit(0);
    };
    let Some(target) = all.find(|target| target.name == name) else {
        eprintln!("no fuzz target is named {name}");
        process::exit(2);
    };

    if let Some(folder) = env::var_os("BALLAST_FUZZ_SEEDS") {
        let seeds = (target.seeds)();
        for (number, seed) in seeds.iter().enumerate() {
            fs::write(Path::new(&folder).join(format!("seed-{number}")), seed).unwrap();
        }
        assert!(
            seeds.iter().any(|seed| (target.check)(seed)),
            "no seed is accepted"
        );
    }
    CHOSEN.get_or_init(|| target);
    0
}

#[unsafe(export_name = "LLVMFuzzerTestOneInput")]
unsafe extern "C" fn test_one_input(data: *const u8, length: usize) -> c_int {
    // SAFETY: libFuzzer passes a block of this length, never null, which outlives the call.
    let input = unsafe { std::slice::from_raw_parts(data, length) };
    (CHOSEN.wait().check)(input);
    0
}
