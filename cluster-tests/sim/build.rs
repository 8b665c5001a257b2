//! Links a seeded source of randomness into the `sim` binary; see `src/seeded.c`.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=src/seeded.c");
    if env::var("CARGO_CFG_TARGET_OS").as_deref() != Ok("linux") {
        return;
    }
    for object in cc::Build::new()
        .file("src/seeded.c")
        .std("gnu23")
        .opt_level(1)
        .compile_intermediates()
    {
        println!("cargo::rustc-link-arg-bin=sim={}", object.display());
    }
    println!("cargo::rustc-link-arg-bin=sim=-Wl,--export-dynamic-symbol=getrandom");
}
