//! Runs the operator's command that restarts a node of version 0.3.

use std::time::Duration;

use cirrus_client::v1::NodeStatus;
use tokio::process::Command;
use tokio::time::timeout;

use crate::failure::CommandError;

/// Runs `command` in a shell, and waits until it has ended. The command may ask for a password.
///
/// # Errors
/// If the command fails, or takes longer than `limit`.
pub(super) async fn run(
    command: &str,
    member: &NodeStatus,
    limit: Duration,
) -> Result<(), CommandError> {
    // The address comes from the cluster, so it is a variable, and never part of the shell's text.
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .env("NODE_ID", member.node_id.to_string())
        .env("NODE_HOST", cirrus_server::host_of(&member.address))
        .stdout(std::io::stderr())
        .kill_on_drop(true);

    let problem = match timeout(limit, shell.status()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("failed ({status})"),
        Ok(Err(error)) => format!("needs the shell `sh`, which could not be started: {error}"),
        Err(_elapsed) => format!("did not finish within {} s", limit.as_secs()),
    };
    Err(CommandError::local(format!(
        "the restart command {problem}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_command_gets_the_node_in_variables_and_its_failure_counts() {
        let is_node = r#"[ "$NODE_ID $NODE_HOST" = "2 fd00::2" ]"#;
        let run_for = async |node_id| {
            let member = NodeStatus {
                node_id,
                address: "[fd00::2]:7100".to_owned(),
                ..Default::default()
            };
            let outcome = run(is_node, &member, Duration::from_secs(600)).await;
            outcome.err().map(|error| error.message().to_owned())
        };

        assert_eq!(run_for(2).await, None);
        let failure = "the restart command failed (exit status: 1)";
        assert_eq!(run_for(3).await.as_deref(), Some(failure));
    }
}
