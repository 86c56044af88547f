//! Runs a test on each engine: `name(EngineKind)` becomes `redb::name` and `sled::name`.

macro_rules! on_each_engine {
    ($($test:ident),* $(,)?) => {
        mod redb {
            $(#[test] fn $test() { super::$test(super::EngineKind::Redb); })*
        }
        mod sled {
            $(#[test] fn $test() { super::$test(super::EngineKind::Sled); })*
        }
    };
}
