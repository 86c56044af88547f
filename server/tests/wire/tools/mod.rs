//! Tests the commands that connect to a store, and those that move its data in and out.

mod connection;
mod doctor;
mod export;
mod kine;
mod people;
mod snapshot;
mod unsupported;

use std::fs;
use std::path::Path;

use crate::binary::ballast;
use crate::harness::Server;

/// Runs `line` in `dir`, and returns the exit code and all output. As in a shell, words in capitals
/// are variables.
fn run(dir: &Path, line: &str) -> (i32, String) {
    let mut command = ballast();
    for word in line.split_whitespace() {
        match word.split_once('=') {
            Some((name, value)) if name.starts_with("ETCD") => command.env(name, value),
            _ => command.arg(word),
        };
    }
    let output = command.current_dir(dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code().unwrap(), text.unwrap())
}

#[track_caller]
fn succeeds(dir: &Path, line: &str) -> String {
    let (code, printed) = run(dir, line);
    assert_eq!(code, 0, "{line}: {printed}");
    printed
}

#[track_caller]
fn fails(dir: &Path, line: &str, words: &[&str]) {
    let (code, printed) = run(dir, line);
    assert!(
        code != 0 && words.iter().all(|word| printed.contains(word)),
        "{line} should fail with {words:?}: {printed}"
    );
}

/// Stops the server, and starts it on the data that `line` creates in `data`.
fn replace_data(server: &mut Server, line: &str) {
    server.kill();
    let data = server.data_dir();
    fs::remove_dir_all(&data).unwrap();
    let line = format!("{line} --data-dir={}", data.display());
    succeeds(data.parent().unwrap(), &line);
    server.start_again();
}
