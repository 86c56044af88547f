//! Holds no code: cargo demands one target of each package.
