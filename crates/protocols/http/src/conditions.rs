//! Conditional requests (RFC 9110, section 13). A value's entity tag is its version in quotes.
//!
//! Values have no date of modification, so `If-Modified-Since` and `If-Unmodified-Since` are
//! ignored, as the standard demands.

use axum::extract::Request;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use cirrus_proto::v1::write_condition::Kind;
use cirrus_proto::v1::{GetResponse, WriteCondition};
use cirrus_proto::{Failure, Reason};

use super::problem::Problem;

/// Maximum number of times that a write is proposed. Only an `If-None-Match` with a version from
/// the future, or a long `If-Match` whose versions appear one after another, needs more than two.
const ATTEMPTS_MAX: u64 = 16;

/// Stands for the version of something that has no entity tag. No value has it.
const UNTAGGED: u64 = u64::MAX;

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug, PartialEq)]
enum Tags {
    Any,
    /// Tags that are no versions are left out, since they match nothing.
    Versions(Vec<u64>),
}

/// How entity tags are compared. A weak tag, such as `W/"7"`, never matches in a strong comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Strong,
    Weak,
}

/// One entity tag of a list.
struct Tag<'l> {
    is_weak: bool,
    /// The text between the quotes.
    text: &'l [u8],
}

impl Tags {
    /// Parses a header, which may have several lines. Returns `None` if it is missing.
    fn of(
        headers: &HeaderMap,
        name: &HeaderName,
        comparison: Comparison,
    ) -> Result<Option<Tags>, Failure> {
        let lines: Vec<&[u8]> = headers
            .get_all(name)
            .iter()
            .map(|line| line.as_bytes().trim_ascii())
            .collect();
        match lines[..] {
            [] => return Ok(None),
            [b"*"] => return Ok(Some(Tags::Any)),
            _ => {}
        }

        let list = lines.join(&b',');
        let Some(versions) = parse_versions(&list, comparison) else {
            let given = String::from_utf8_lossy(&list);
            let problem = format!("{given:?} is neither * nor a list of versions such as \"7\"");
            return Err(Failure::invalid_field(name.as_str(), problem));
        };
        Ok(Some(Tags::Versions(versions)))
    }

    /// Whether the tags match a key's version, which is 0 if the key has no value.
    fn match_version(&self, version: u64) -> bool {
        match self {
            Tags::Any => version != 0,
            Tags::Versions(versions) => versions.contains(&version),
        }
    }
}

/// Returns the versions that a list of tags can match, or `None` if the list is malformed.
fn parse_versions(list: &[u8], comparison: Comparison) -> Option<Vec<u64>> {
    let mut versions = Vec::new();
    let mut unparsed = list;
    while let Some(start) = unparsed.iter().position(|byte| !b", \t".contains(byte)) {
        let (tag, after_tag) = split_first_tag(&unparsed[start..])?;
        unparsed = after_tag.trim_ascii_start();
        if unparsed.first().is_some_and(|byte| *byte != b',') {
            return None;
        }

        let can_match = !tag.is_weak || comparison == Comparison::Weak;
        if can_match && let Some(version) = version_in(tag.text) {
            versions.push(version);
        }
    }
    Some(versions)
}

/// Returns a list's first tag, and what follows it.
fn split_first_tag(list: &[u8]) -> Option<(Tag<'_>, &[u8])> {
    // Shells remove quotes, so digits alone are accepted, too.
    let digits = list.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if digits > 0 {
        let tag = Tag {
            is_weak: false,
            text: &list[..digits],
        };
        return Some((tag, &list[digits..]));
    }

    let quoted = list.strip_prefix(b"W/").unwrap_or(list);
    let after_quote = quoted.strip_prefix(b"\"")?;
    let end = after_quote.iter().position(|byte| *byte == b'"')?;
    let tag = Tag {
        is_weak: list.starts_with(b"W/"),
        text: &after_quote[..end],
    };
    Some((tag, &after_quote[end + 1..]))
}

/// Returns the version that a tag names, if any. Tags are compared as text, so "07" names none.
fn version_in(tag: &[u8]) -> Option<u64> {
    let version: u64 = str::from_utf8(tag).ok()?.parse().ok()?;
    let is_canonical = matches!(tag[0], b'1'..=b'9');
    (is_canonical && version != UNTAGGED).then_some(version)
}

/// The conditions of a request.
#[derive(Debug)]
pub(super) struct Conditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// What became of a write.
pub(super) struct Written {
    pub(super) applied: bool,
    /// The version that was written, or else the one that was found. 0 if there is no value.
    pub(super) version: u64,
    /// Only with `return_previous`.
    pub(super) previous: Option<Box<GetResponse>>,
}

impl Conditions {
    /// Fails with INVALID_FIELD if a header is malformed.
    pub(super) fn of(headers: &HeaderMap) -> Result<Conditions, Failure> {
        Ok(Conditions {
            if_match: Tags::of(headers, &IF_MATCH, Comparison::Strong)?,
            if_none_match: Tags::of(headers, &IF_NONE_MATCH, Comparison::Weak)?,
        })
    }

    fn if_match_allows(&self, version: u64) -> bool {
        self.if_match
            .as_ref()
            .is_none_or(|tags| tags.match_version(version))
    }

    /// Whether `If-None-Match` matches this version. A read then gets status 304.
    pub(super) fn is_known(&self, version: u64) -> bool {
        self.if_none_match
            .as_ref()
            .is_some_and(|tags| tags.match_version(version))
    }

    fn allow(&self, version: u64) -> bool {
        self.if_match_allows(version) && !self.is_known(version)
    }

    /// Fails with CONDITION_FAILED if `If-Match` does not allow the version that was read.
    pub(super) fn check_read(&self, version: u64) -> Result<(), Failure> {
        if self.if_match_allows(version) {
            return Ok(());
        }
        let failure = Failure::new(
            Reason::ConditionFailed,
            format!(
                "the key has a value of version {version}, so the If-Match condition failed; \
                 read the key again, and use its current version"
            ),
        );
        Err(failure.with("version", version))
    }

    /// Makes a write if the conditions hold. A shard checks only one version at a time, so if a
    /// list allows the version that the shard has found instead, the write is proposed again.
    /// `propose` gets the attempt's number, counted from 1, as its request id's sequence: a retry
    /// then gets the same answers in the same order, and writes nothing.
    pub(super) async fn write<F: Future<Output = Result<Written, Problem>>>(
        &self,
        propose: impl Fn(Option<WriteCondition>, u64) -> F,
    ) -> Result<Written, Problem> {
        let mut kind = self.first_guess();
        for attempt in 1..=ATTEMPTS_MAX {
            let condition = kind.map(|kind| WriteCondition { kind: Some(kind) });
            let written = propose(condition, attempt).await?;

            // A deletion is not applied if there is no value, even if its condition holds.
            let has_nothing_to_delete =
                written.version == 0 && matches!(kind, None | Some(Kind::IfAbsent(_)));
            let is_final = written.applied || has_nothing_to_delete;
            if is_final || !self.allow(written.version) {
                return Ok(written);
            }
            kind = self.next_guess(written.version);
        }

        let problem = format!(
            "the key changed concurrently {ATTEMPTS_MAX} times while its conditions were checked; \
             nothing was written, so retry the request"
        );
        Err(Failure::new(Reason::ConditionFailed, problem).into())
    }

    /// Returns the shard's condition for the first attempt of a write. Whenever it holds, the
    /// request's conditions hold too, but not always the other way round.
    fn first_guess(&self) -> Option<Kind> {
        match (&self.if_match, &self.if_none_match) {
            (None, None) => None,
            (None, Some(_)) => Some(Kind::IfAbsent(true)),
            (Some(Tags::Any), None) => Some(Kind::IfPresent(true)),
            // This condition always fails, but the shard's answer reveals the key's version.
            (Some(Tags::Any), Some(_)) => Some(Kind::IfVersion(UNTAGGED)),
            (Some(Tags::Versions(versions)), _) => {
                let newest = versions
                    .iter()
                    .copied()
                    .filter(|version| self.allow(*version))
                    .max();
                Some(Kind::IfVersion(newest.unwrap_or(UNTAGGED)))
            }
        }
    }

    /// Returns the shard's condition for the next attempt, after the shard has found a version that
    /// the request's conditions allow. `None` writes unconditionally.
    fn next_guess(&self, found: u64) -> Option<Kind> {
        // Versions only grow. Once the key's version is above all that `If-None-Match` excludes,
        // that header can no longer fail.
        let is_past_excluded = match &self.if_none_match {
            Some(Tags::Versions(excluded)) => excluded.iter().all(|version| *version < found),
            _ => false,
        };
        match &self.if_match {
            None if is_past_excluded => None,
            Some(Tags::Any) if is_past_excluded => Some(Kind::IfPresent(true)),
            // The shard has found no value.
            _ if found == 0 => Some(Kind::IfAbsent(true)),
            _ => Some(Kind::IfVersion(found)),
        }
    }
}

/// Applies a GET request's conditions to an answer that has no entity tag, such as a list.
pub(super) async fn untagged(request: Request, next: Next) -> Result<Response, Problem> {
    let conditions = Conditions::of(request.headers());
    let response = next.run(request).await;
    if !response.status().is_success() {
        return Ok(response);
    }

    // Conditions, even malformed ones, count only for a request that would succeed without them.
    let conditions = conditions?;
    if !conditions.if_match_allows(UNTAGGED) {
        return Err(Failure::new(
            Reason::ConditionFailed,
            "this resource has no version, so If-Match cannot match; remove the header",
        )
        .into());
    }
    Ok(if conditions.is_known(UNTAGGED) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        response
    })
}

/// Refuses a condition on a request that does not support conditions. If the condition were
/// ignored, the request could change a key that it must not change.
pub(super) fn refuse_conditions(headers: &HeaderMap) -> Result<(), Failure> {
    for name in [IF_MATCH, IF_NONE_MATCH] {
        if headers.contains_key(&name) {
            let problem = "is not supported for POST requests; remove the header";
            return Err(Failure::invalid_field(name.as_str(), problem));
        }
    }
    Ok(())
}
