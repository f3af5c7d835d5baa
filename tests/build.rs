//! Builds nothing. Cargo would otherwise warn that `cc` is unused; `Cargo.toml` says why it is there.

use cc as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
