//! Asks before a command destroys data.

use std::io::{self, IsTerminal as _};

use crate::failure::CommandError;
use crate::output;

/// Fails unless a person at a terminal confirms. `effect` continues the sentence "This …".
pub(crate) fn confirm(effect: &str) -> Result<(), CommandError> {
    if !io::stdin().is_terminal() {
        return Err(CommandError::local(format!(
            "this command {effect}; confirm with --yes"
        )));
    }

    output::explain(format!("This {effect}. Type yes to continue."));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if answer.trim() != "yes" {
        return Err(CommandError::local("not confirmed, so nothing was changed"));
    }
    Ok(())
}
