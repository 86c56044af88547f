//! Reads the number of a Ballast release, as the server prints it.

/// The release in the output of `ballast --version`.
pub fn printed_release(output: &str) -> Option<&str> {
    output
        .lines()
        .find_map(|line| line.strip_prefix("Ballast Version:"))
        .map(str::trim)
}
