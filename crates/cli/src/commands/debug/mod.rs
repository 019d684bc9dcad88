//! `cirrus debug`: commands that ask each node by itself, and so need no quorum.

mod bundle;
mod log_level;
mod nodes;

use crate::arguments::{DebugCommand, Global};
use crate::failure::Outcome;

pub(super) async fn run(global: &Global, command: DebugCommand) -> Outcome {
    match command {
        DebugCommand::LogLevel(arguments) => log_level::run(global, arguments).await,
        DebugCommand::Bundle { file } => bundle::run(global, file).await,
    }
}
