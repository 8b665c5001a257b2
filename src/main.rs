//! Entry point of the `bristlecone` binary.

use std::process::ExitCode;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's settings, which make the resident size follow the memory budget. Freed pages go back to the system within
/// a second, also on an idle node. Large buffers share one arena, so that they do not each leave a peak in their own
/// thread's arena.
#[cfg(feature = "jemalloc")]
#[expect(unsafe_code, reason = "jemalloc reads a C string from a symbol with this name")]
#[cfg_attr(target_os = "linux", unsafe(export_name = "malloc_conf"))]
#[cfg_attr(not(target_os = "linux"), unsafe(export_name = "_rjem_malloc_conf"))]
#[used]
static ALLOCATOR_SETTINGS: Option<&u8> = if cfg!(all(target_os = "linux", target_env = "gnu")) {
    c"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0,oversize_threshold:262144"
} else {
    c"dirty_decay_ms:1000,muzzy_decay_ms:0,oversize_threshold:262144"
}
.to_bytes_with_nul()
.first();

fn main() -> ExitCode {
    bristlecone_cli::run()
}
