//! Encodes the outcomes of commands. The replies here lack their last line end.

use cirrus_proto::internal::v1::{ItemMode as Mode, ItemOutcome, ItemStatus as Status};
use cirrus_proto::{Failure, Reason};

use crate::request::Style;

/// Returns the part of a get's reply for one item that was found.
pub(crate) fn of_hit(key: &[u8], item: &ItemOutcome, with_cas: bool) -> Vec<u8> {
    let cas = if with_cas {
        format!(" {}", item.version)
    } else {
        String::new()
    };
    let numbers = format!(" {} {}{cas}\r\n", item.flags, item.value.len());
    [b"VALUE ", key, numbers.as_bytes(), &item.value].concat()
}

/// Returns the reply to a command for one item, or `None` if the flag `q` hides it.
pub(crate) fn of_item(
    mode: Mode,
    style: &Style<'_>,
    item: &ItemOutcome,
    now_ms: u64,
) -> Option<Vec<u8>> {
    match style {
        Style::Text => Some(of_text(mode, item)),
        Style::Meta { key, flags } => of_meta(mode, key, flags, item, now_ms),
        Style::Debug { key } => Some(of_debug(key, item, now_ms)),
    }
}

/// Returns the time until an item expires, or -1 if it never does.
fn ttl_seconds(item: &ItemOutcome, now_ms: u64) -> i64 {
    if item.expires_at_ms == 0 {
        return -1;
    }
    item.expires_at_ms.saturating_sub(now_ms).div_ceil(1000) as i64
}

fn of_text(mode: Mode, item: &ItemOutcome) -> Vec<u8> {
    match (item.status(), mode) {
        (Status::Done, Mode::Increment | Mode::Decrement) => item.value.to_vec(),
        (Status::Done, Mode::Delete) => "DELETED".into(),
        (Status::Done, Mode::Touch) => "TOUCHED".into(),
        (Status::Done, _) => "STORED".into(),
        (Status::NotStored | Status::Unspecified, _) => "NOT_STORED".into(),
        (Status::Exists, _) => "EXISTS".into(),
        (Status::NotFound, _) => "NOT_FOUND".into(),
    }
}

fn of_debug(key: &[u8], item: &ItemOutcome, now_ms: u64) -> Vec<u8> {
    if item.status() != Status::Done {
        return "EN".into();
    }
    let ttl = ttl_seconds(item, now_ms);
    let details = format!(" exp={ttl} cas={} size={}", item.version, item.size_bytes);
    [b"ME ", key, details.as_bytes()].concat()
}

/// Returns a status code, then what each flag asks for in the request's order, and then any value.
fn of_meta(
    mode: Mode,
    key: &[u8],
    flags: &[&[u8]],
    item: &ItemOutcome,
    now_ms: u64,
) -> Option<Vec<u8>> {
    let has_flag = |letter: u8| flags.iter().any(|flag| flag[0] == letter);
    let is_done = item.status() == Status::Done;
    let is_get = mode == Mode::Touch;

    // The flag `q` hides the misses of a get, and the successes of all other commands. As in
    // memcached, a counter that had to be created is shown.
    let may_be_hidden = if is_get {
        !is_done
    } else {
        is_done && !item.is_new_counter
    };
    if may_be_hidden && has_flag(b'q') {
        return None;
    }

    let has_value = is_done && has_flag(b'v');
    let mut reply: Vec<u8> = match item.status() {
        Status::Done if has_value => format!("VA {}", item.value.len()).into(),
        Status::Done => "HD".into(),
        Status::NotFound if is_get => "EN".into(),
        Status::NotFound => "NF".into(),
        Status::NotStored | Status::Unspecified => "NS".into(),
        Status::Exists => "EX".into(),
    };

    for &flag in flags {
        let field: Vec<u8> = match flag[0] {
            b'O' => [b" ", flag].concat(),
            b'k' if has_flag(b'b') => [b" k".as_slice(), key, b" b".as_slice()].concat(),
            b'k' => [b" k", key].concat(),
            b'c' if is_done => format!(" c{}", item.version).into(),
            b'f' if is_done => format!(" f{}", item.flags).into(),
            b's' if is_done => format!(" s{}", item.size_bytes).into(),
            b't' if is_done => format!(" t{}", ttl_seconds(item, now_ms)).into(),
            _ => continue,
        };
        reply.extend(field);
    }

    if has_value {
        return Some([&reply[..], b"\r\n", &item.value].concat());
    }
    Some(reply)
}

pub(crate) fn of_failure(failure: &Failure) -> String {
    let line = match failure.reason {
        Reason::NotANumber => {
            "CLIENT_ERROR cannot increment or decrement non-numeric value".to_owned()
        }
        // Clients look for the beginning of this text.
        Reason::ValueTooLarge => format!(
            "SERVER_ERROR object too large for cache: {}",
            failure.message
        ),
        Reason::Unauthenticated | Reason::PermissionDenied | Reason::InvalidField => {
            format!("CLIENT_ERROR {failure}")
        }
        _ => format!("SERVER_ERROR {failure}"),
    };
    line.replace(['\r', '\n'], " ")
}
