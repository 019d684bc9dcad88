//! The program `cirrus`: joins the command line, which is only a client, and the server.

mod doctor;
mod idle_polling;
mod serve;

use std::path::Path;
use std::process::ExitCode;

use cirrus_cli::{CommandError, Format, Outcome, ServeArgs, Server, UnknownVariable};
use cirrus_guarded_stack::SafepointAllocator;
use cirrus_platform::ResourceLimits;
use cirrus_proto::Failure;
use cirrus_server::{Flags, ServerConfig};
use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: SafepointAllocator<MiMalloc> = SafepointAllocator(MiMalloc);

fn main() -> ExitCode {
    cirrus_cli::run(&LinkedServer)
}

/// The server in this program.
#[derive(Debug)]
struct LinkedServer;

impl Server for LinkedServer {
    fn serve(&self, arguments: &ServeArgs, format: Format) -> Outcome {
        serve::run(arguments, format)
    }

    fn doctor(&self, data_dir: &Path, format: Format) -> Outcome {
        doctor::run(format, data_dir)
    }

    fn explained_config(&self) -> String {
        ServerConfig::explained()
    }

    fn check_pod_config(&self, file: Option<&Path>) -> Result<(), CommandError> {
        // These flags stand in for those that each pod adds.
        let flags = Flags {
            node_id: Some(1),
            advertise: Some("127.0.0.1:7100".to_owned()),
            ..Flags::default()
        };
        ServerConfig::from_layers(file, [], &flags, ResourceLimits::default())
            .map_err(|error| error.to_string())?;
        Ok(())
    }

    fn unknown_variables(&self) -> Vec<UnknownVariable> {
        let variables = ServerConfig::unknown_variables().into_iter();
        variables
            .map(|variable| UnknownVariable {
                problem: variable.to_string(),
                is_about_clients: variable.is_about_clients(),
            })
            .collect()
    }

    fn directory_owner(&self, data_dir: &Path) -> Result<Option<(String, u64)>, Failure> {
        cirrus_server::directory_owner(data_dir)
    }
}
