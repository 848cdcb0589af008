//! Everything that needs a Linux-only interface, for the engine, the broker and the Maelstrom node.
//!
//! `portable.rs` defines each function's contract, and implements it with POSIX alone. `linux.rs`
//! has the same functions, tuned for Linux. The `portable` feature selects the fallbacks on Linux
//! too, so that they can be tested there.
//!
//! Durability needs no function here. Every fsync goes through [`std::fs::File::sync_data`] or
//! [`std::fs::File::sync_all`], which use `F_FULLFSYNC` on macOS, where a plain `fsync` leaves data
//! in the drive's cache. `clippy.toml` forbids the raw system calls.

cfg_select! {
    all(target_os = "linux", not(feature = "portable")) => {
        mod linux;
        pub use linux::*;
    }
    _ => {
        mod portable;
        pub use portable::*;
    }
}
