//! The program `cirrus`. Its code is a library, so that the fuzz targets can reach the importers.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cirrus_cli::run()
}
