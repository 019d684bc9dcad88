//! Encodes the outcomes of commands. The replies here lack their last line end.

use cirrus_proto::internal::v1::{ItemMode as Mode, ItemOutcome, ItemStatus as Status};
use cirrus_proto::{Failure, Reason};

use crate::request::Style;

pub(crate) fn of_hit(key: &[u8], item: &ItemOutcome, with_cas: bool) -> Vec<u8> {
    let cas = if with_cas {
        format!(" {}", item.version)
    } else {
        String::new()
    };
    [
        b"VALUE ",
        key,
        format!(" {} {}{cas}\r\n", item.flags, item.value.len()).as_bytes(),
        &item.value,
    ]
    .concat()
}

/// Returns `None` if the flag `q` hides the reply.
pub(crate) fn of_item(
    mode: Mode,
    style: &Style<'_>,
    item: &ItemOutcome,
    now_ms: u64,
) -> Option<Vec<u8>> {
    let ttl = if item.expires_at_ms == 0 {
        -1
    } else {
        item.expires_at_ms.saturating_sub(now_ms).div_ceil(1000) as i64
    };
    Some(match (style, item.status(), mode) {
        (Style::Meta { key, flags }, ..) => return meta(mode, key, flags, item, ttl),
        (Style::Debug { key }, Status::Done, _) => [
            b"ME ",
            *key,
            format!(" exp={ttl} cas={} size={}", item.version, item.size_bytes).as_bytes(),
        ]
        .concat(),
        (Style::Debug { .. }, ..) => "EN".into(),
        (_, Status::Done, Mode::Increment | Mode::Decrement) => item.value.to_vec(),
        (_, Status::Done, Mode::Delete) => "DELETED".into(),
        (_, Status::Done, Mode::Touch) => "TOUCHED".into(),
        (_, Status::Done, _) => "STORED".into(),
        (_, Status::NotStored | Status::Unspecified, _) => "NOT_STORED".into(),
        (_, Status::Exists, _) => "EXISTS".into(),
        (_, Status::NotFound, _) => "NOT_FOUND".into(),
    })
}

fn meta(mode: Mode, key: &[u8], flags: &[&[u8]], item: &ItemOutcome, ttl: i64) -> Option<Vec<u8>> {
    let has = |letter| flags.iter().any(|flag| flag[0] == letter);
    let is_done = item.status() == Status::Done;
    let is_get = mode == Mode::Touch;
    let mut reply: Vec<u8> = match item.status() {
        _ if has(b'q') && is_done != is_get => return None,
        Status::Done if has(b'v') => format!("VA {}", item.value.len()).into(),
        Status::Done => "HD".into(),
        Status::NotFound if is_get => "EN".into(),
        Status::NotFound => "NF".into(),
        Status::NotStored | Status::Unspecified => "NS".into(),
        Status::Exists => "EX".into(),
    };
    for &flag in flags {
        reply.extend::<Vec<u8>>(match flag[0] {
            b'O' => [b" ", flag].concat(),
            b'k' => [b" k", key, if has(b'b') { " b" } else { "" }.as_bytes()].concat(),
            b'c' if is_done => format!(" c{}", item.version).into(),
            b'f' if is_done => format!(" f{}", item.flags).into(),
            b's' if is_done => format!(" s{}", item.size_bytes).into(),
            b't' if is_done => format!(" t{ttl}").into(),
            _ => continue,
        });
    }
    Some(if is_done && has(b'v') {
        [&reply[..], b"\r\n", &item.value].concat()
    } else {
        reply
    })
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
