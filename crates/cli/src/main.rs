//! The program `cirrus`. Its code is a library, so that the fuzz targets can reach the importers.

use cirrus_guarded_stack::SafepointAllocator;
use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: SafepointAllocator<MiMalloc> = SafepointAllocator(MiMalloc);

fn main() -> std::process::ExitCode {
    cirrus_cli::run()
}
