//! Describes a request's commands without running them.

use bytes::Bytes;
use cirrus_proto::internal::v1::RedisExecute;

use crate::runner::prefix_of;
use crate::spec::{Kind, Spec};
use crate::{names, request, table};

/// Enough for the two headers before a command's name, and for the longest name.
const HEAD_BYTES: usize = 64;

pub(crate) struct ParsedCommand {
    pub(crate) spec: &'static Spec,
    pub(crate) words: Vec<Bytes>,
}

/// Returns the commands of each unit, up to its first invalid one, which the run reports.
pub(crate) fn commands_of(request: &RedisExecute) -> impl Iterator<Item = ParsedCommand> {
    request.units.iter().flat_map(|unit| {
        let mut commands = unit.commands.clone();
        std::iter::from_fn(move || {
            let words = request::take(&mut commands).ok()?;
            let spec = table::find(&words).ok()?;
            Some(ParsedCommand { spec, words })
        })
    })
}

/// Returns the first keys that a request's commands name, as they are stored. Returns none for a
/// large request, which would take long to parse.
pub fn stored_keys(request: &RedisExecute, count_max: usize) -> Vec<Bytes> {
    const REQUEST_BYTES_MAX: usize = 512 << 10;
    let request_bytes: usize = request.units.iter().map(|unit| unit.commands.len()).sum();
    if request_bytes > REQUEST_BYTES_MAX {
        return Vec::new();
    }

    let prefix = prefix_of(request);
    let mut keys = Vec::new();
    for ParsedCommand { spec, words } in commands_of(request).take(count_max) {
        let named = spec.keys_of(&words).take(count_max - keys.len());
        keys.extend(named.map(|key| names::stored(&prefix, key)));
    }
    keys
}

/// Passes each command's kind, and its keys as they are stored, to `visit`.
pub fn visit_commands(request: &RedisExecute, mut visit: impl FnMut(Kind, &[Bytes])) {
    let prefix = prefix_of(request);
    for ParsedCommand { spec, words } in commands_of(request) {
        let named = spec.keys_of(&words);
        let keys: Vec<Bytes> = named.map(|key| names::stored(&prefix, key)).collect();
        visit(spec.kind, &keys);
    }
}

/// Returns the name of the first command, without reading its arguments, which may be huge.
pub fn first_command_name(commands: &[u8]) -> String {
    let head = &commands[..commands.len().min(HEAD_BYTES)];
    let name = String::from_utf8_lossy(request::command_name(head).unwrap_or(b"?"));
    name.to_ascii_uppercase().escape_default().to_string()
}
