//! Names a slow request's commands for the log, without their arguments.

use bytes::Bytes;
use cirrus_gateway::LARGE_REQUEST_BYTES;
use cirrus_gateway::slow_log::{Details, Subject, listed};
use cirrus_proto::internal::v1::command;
use cirrus_proto::v1::RedisUnit;
use cirrus_redis_commands::inspection::first_command_name;
use cirrus_redis_commands::request;

/// Adds the names of a request's commands, if they are Redis's.
pub fn describe_slow_request(subject: Subject<'_>, details: &mut Details) {
    if let Subject::Command(command) = subject
        && let Some(command::Kind::Redis(request)) = &command.kind
    {
        details.command = redis_commands(&request.units);
    }
}

fn redis_commands(units: &[RedisUnit]) -> Option<String> {
    let commands = units
        .iter()
        .flat_map(|unit| std::iter::successors(Some(unit.commands.clone()), after_first_command));
    listed(commands.map(|commands| first_command_name(&commands)))
}

/// Returns the remaining commands, if there are any. Large ones are not split, since nobody would
/// pay for that.
fn after_first_command(commands: &Bytes) -> Option<Bytes> {
    if commands.len() >= LARGE_REQUEST_BYTES {
        return None;
    }
    let mut rest = commands.clone();
    request::take(&mut rest).ok()?;
    (!rest.is_empty()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_redis_commands_are_named_without_their_arguments() {
        let unit = RedisUnit {
            commands: "*2\r\n$3\r\nget\r\n$6\r\nsecret\r\nDEL secret\r\n"
                .repeat(3)
                .into(),
            ..RedisUnit::default()
        };
        assert_eq!(
            redis_commands(&[unit]).as_deref(),
            Some("GET; DEL; GET; DEL; GET; …")
        );
    }
}
