//! Reads the number of a Ballast release, as the server prints it.

/// The release in the output of `ballast --version`.
pub fn printed_release(output: &str) -> Option<&str> {
    output
        .lines()
        .find_map(|line| line.strip_prefix("Ballast Version:"))
        .map(str::trim)
}

/// The major and the minor number of a release. None if the text is not a version number.
pub fn minor(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release
        .trim_start_matches('v')
        .split('.')
        .map(|number| number.parse::<u16>().ok());
    Some((numbers.next()??.into(), numbers.next()??.into()))
}
