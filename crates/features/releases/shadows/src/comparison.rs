//! Compares two runs of a call: their results, and the state that each would leave.
//!
//! How a run gets there does not matter: the order of its writes, the versions that its values get,
//! or that it stores what was there anyway.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::tables::collection_keys::PageSet;
use cirrus_kv::tables::{stash_keys, timer_keys};
use cirrus_kv::{Savepoint, Transaction, Value};
use cirrus_lua::CallResult;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredTimer, Table};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{
    LuaMapEntry, LuaValue, ShadowDifference, ShadowExample, ShadowFunctionReport, SlotRange,
};
use cirrus_redis_commands::CollectionReader;
use prost::Message as _;

use super::job::Job;
use super::tally::Skip;
use super::{ShadowContext, rows};

const DIFFERENCES_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 256;
/// Long texts are shown from this many bytes before their first difference.
const CONTEXT_BYTES: usize = 32;
/// A candidate is slower if it takes twice the time, and this much more. Less may be noise.
const SLOWER_BY_MIN: Duration = Duration::from_millis(1);
pub(super) const NOTHING: &str = "none";

/// A run that has ended.
pub(super) struct Run<'v> {
    pub(super) result: Result<CallResult, Failure>,
    pub(super) cpu: Duration,
    pub(super) transaction: Transaction<'v>,
    pub(super) start: Savepoint,
}

/// The two runs of a job.
pub(super) struct Comparison<'c> {
    pub(super) context: &'c ShadowContext,
    pub(super) job: &'c Job,
    /// The slots of the job's shard.
    pub(super) shard_slots: SlotRange,
    pub(super) active: Run<'c>,
    pub(super) candidate: Run<'c>,
}

impl Comparison<'_> {
    /// Returns the report on this one call.
    pub(super) fn report(&self) -> Result<ShadowFunctionReport, Skip> {
        let Comparison {
            active,
            candidate,
            job,
            ..
        } = self;
        let is_slower = candidate.cpu > (2 * active.cpu).max(active.cpu + SLOWER_BY_MIN);
        let mut report = ShadowFunctionReport {
            procedure: job.request.procedure.clone(),
            slower: u64::from(is_slower),
            active_cpu_us: active.cpu.as_micros() as u64,
            candidate_cpu_us: candidate.cpu.as_micros() as u64,
            ..ShadowFunctionReport::default()
        };

        let differences = self.differences()?;
        if differences.is_empty() {
            report.equal = 1;
            report.both_failed = u64::from(active.result.is_err());
            return Ok(report);
        }

        let failed = self.has_candidate_failed();
        report.failed = u64::from(failed);
        report.different = u64::from(!failed);
        report.examples.push(ShadowExample {
            failed,
            ..example(job, differences)
        });
        Ok(report)
    }

    /// Whether runs that differ count as the candidate's failure, which nobody can accept.
    fn has_candidate_failed(&self) -> bool {
        let Err(failure) = &self.candidate.result else {
            return false;
        };
        // A refusal may become another refusal on purpose, but not a crash.
        let is_refusal = failure.metadata.contains_key("code");
        self.active.result.is_ok() || !is_refusal
    }

    fn differences(&self) -> Result<Vec<ShadowDifference>, Skip> {
        let active = &self.active.result;
        let candidate = &self.candidate.result;
        let mut differences = Vec::new();
        if !are_same_results(active, candidate) {
            differences.push(difference(
                "result",
                &result_text(active),
                &result_text(candidate),
            ));
        }
        // A call that fails has no effects.
        if active.is_err() || candidate.is_err() {
            return Ok(differences);
        }

        for compare in [Self::keys, Self::timers, Self::stash, Self::rows] {
            // What the live call has not read in another shard only seems to be missing.
            let found = compare(self);
            let has_missed_data = self.runs().iter().any(|run| run.transaction.is_discarded());
            match found {
                Ok(found) if !has_missed_data => differences.extend(found),
                // One difference is enough, but equality needs all parts.
                _ if !differences.is_empty() => break,
                Ok(_) => return Err(Skip::Incomparable),
                Err(failure) => return Err(failure.into()),
            }
        }
        Ok(differences)
    }

    fn runs(&self) -> [&Run<'_>; 2] {
        [&self.active, &self.candidate]
    }

    /// Returns the keys of a table that either run has written.
    fn written(&self, table: Table) -> BTreeSet<&Bytes> {
        let runs = self.runs().into_iter();
        let writes = runs.flat_map(|run| run.transaction.written_after(run.start, table));
        writes.map(|(key, _)| key).collect()
    }

    /// Describes something after each run, and returns a difference unless the texts are the same.
    fn by_text(
        &self,
        subject: &str,
        describe: impl Fn(&Transaction<'_>) -> Result<Option<String>, Failure>,
    ) -> Result<Option<ShadowDifference>, Failure> {
        let active = describe(&self.active.transaction)?;
        let candidate = describe(&self.candidate.transaction)?;
        if active == candidate {
            return Ok(None);
        }
        let active = active.as_deref().unwrap_or(NOTHING);
        Ok(Some(difference(
            subject,
            active,
            candidate.as_deref().unwrap_or(NOTHING),
        )))
    }

    fn keys(&self) -> Result<Vec<ShadowDifference>, Failure> {
        let mut differences = Vec::new();
        for key in self.written(Table::Data) {
            if differences.len() == DIFFERENCES_MAX {
                break;
            }
            differences.extend(self.key_difference(key)?);
        }
        Ok(differences)
    }

    fn key_difference(&self, key: &Bytes) -> Result<Option<ShadowDifference>, Failure> {
        let active = self.active.transaction.get_any(key)?;
        let candidate = self.candidate.transaction.get_any(key)?;
        let active_text = |description: Option<String>| {
            value_text(
                active.as_ref(),
                description,
                self.active.transaction.now_ms(),
            )
        };
        let candidate_text = |description: Option<String>| {
            value_text(
                candidate.as_ref(),
                description,
                self.candidate.transaction.now_ms(),
            )
        };
        if active_text(None) == candidate_text(None) && self.have_same_elements(key)? {
            return Ok(None);
        }

        let active_reader = self.open_collection(&self.active, key, active.as_ref());
        let candidate_reader = self.open_collection(&self.candidate, key, candidate.as_ref());
        let left = active_reader.as_ref();
        let right = candidate_reader.as_ref();
        let active_shown = active_text(left.map(|reader| reader.describe(right)));
        let mut candidate_shown = candidate_text(right.map(|reader| reader.describe(left)));
        if candidate_shown == active_shown {
            candidate_shown += ", but stored differently";
        }

        let subject = format!("key {}", bytes_text(key));
        Ok(Some(difference(&subject, &active_shown, &candidate_shown)))
    }

    /// Opens the collection that a run leaves under a key, if it leaves one.
    fn open_collection<'r>(
        &self,
        run: &'r Run<'_>,
        key: &'r [u8],
        value: Option<&'r Value>,
    ) -> Option<CollectionReader<'r>> {
        let is_local = self.shard_slots.has_key(key);
        let transaction = &run.transaction;
        CollectionReader::open(value?, routing_key(key), move |page_key: &[u8]| {
            // Missing another shard's page would make a call incomparable that is known to differ.
            if !is_local && !transaction.has_written(Table::Objects, page_key) {
                return None;
            }
            // The difference is certain already, so an unreadable page only shortens its text.
            transaction.read(Table::Objects, page_key).ok()?
        })
    }

    /// Compares the collections under a key, if both runs leave one. Their stamps and the ids of
    /// their pages only tell when they were written.
    fn have_same_elements(&self, key: &[u8]) -> Result<bool, Failure> {
        let [active, candidate] = self.runs().map(|run| run.transaction.get_any(key));
        let active = active?.and_then(|value| value.collection);
        let candidate = candidate?.and_then(|value| value.collection);
        let (Some(active), Some(candidate)) = (active, candidate) else {
            return Ok(true);
        };
        if active.root != candidate.root {
            return Ok(false);
        }
        if active.page_set == 0 || candidate.page_set == 0 {
            return Ok(true);
        }

        let active_set = PageSet::new(routing_key(key), active.page_set);
        let candidate_set = PageSet::new(routing_key(key), candidate.page_set);
        for written in self.written(Table::Objects) {
            let Some((set, Some(number))) = PageSet::parse(written) else {
                continue;
            };
            let page = |run: &Run<'_>, set: &PageSet<'_>| {
                run.transaction.read(Table::Objects, &set.page_key(number))
            };
            let is_of_key = set == active_set || set == candidate_set;
            if is_of_key
                && page(&self.active, &active_set)? != page(&self.candidate, &candidate_set)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn rows(&self) -> Result<Vec<ShadowDifference>, Failure> {
        rows::differences(self)
    }

    fn timers(&self) -> Result<Vec<ShadowDifference>, Failure> {
        let mut differences = Vec::new();
        for key in self.written(Table::Objects) {
            let Some(id) = timer_keys::id_of_record(key) else {
                continue;
            };
            let subject = if id.receiver.is_empty() {
                format!("timer {}", bytes_text(&id.name))
            } else {
                format!("message to {}", bytes_text(&id.receiver))
            };
            let describe = |transaction: &Transaction<'_>| {
                transaction
                    .read(Table::Objects, key)?
                    .map(timer_text)
                    .transpose()
            };
            differences.extend(self.by_text(&subject, describe)?);
        }
        Ok(differences)
    }

    fn stash(&self) -> Result<Vec<ShadowDifference>, Failure> {
        let prefix = stash_keys::entries_prefix();
        let mut differences = Vec::new();
        for key in self.written(Table::Objects) {
            if !key.starts_with(&prefix) {
                continue;
            }
            let subject = format!("stash {}", bytes_text(&key.slice(prefix.len()..)));
            let describe = |transaction: &Transaction<'_>| {
                Ok(transaction
                    .read(Table::Objects, key)?
                    .as_ref()
                    .map(bytes_text))
            };
            differences.extend(self.by_text(&subject, describe)?);
        }
        Ok(differences)
    }
}

/// Returns the report on a job that the quarantine has aborted or refused. The live call has
/// survived the active version, so that is the candidate's failure.
pub(super) fn report_crash(job: &Job, failure: &Failure) -> ShadowFunctionReport {
    let crash = difference("result", "no crash", &failure_text(failure));
    ShadowFunctionReport {
        procedure: job.request.procedure.clone(),
        failed: 1,
        examples: vec![ShadowExample {
            failed: true,
            ..example(job, vec![crash])
        }],
        ..ShadowFunctionReport::default()
    }
}

fn are_same_results(
    active: &Result<CallResult, Failure>,
    candidate: &Result<CallResult, Failure>,
) -> bool {
    match (active, candidate) {
        // As a number, NaN would differ from itself.
        (Ok(CallResult::Value(active)), Ok(CallResult::Value(candidate))) => {
            active.encode_to_vec() == candidate.encode_to_vec()
        }
        (Ok(active), Ok(candidate)) => active == candidate,
        // Messages have line numbers, which change with every edit.
        (Err(active), Err(candidate)) => failure_kind(active) == failure_kind(candidate),
        (Ok(_), Err(_)) | (Err(_), Ok(_)) => false,
    }
}

fn example(job: &Job, mut differences: Vec<ShadowDifference>) -> ShadowExample {
    let request = &job.request;
    let strings = std::iter::once(&request.key)
        .chain(&request.more_keys)
        .chain(&request.args);
    let mut arguments: Vec<String> = strings.map(bytes_text).collect();
    arguments.extend(request.values.iter().map(lua_text));

    differences.truncate(DIFFERENCES_MAX);
    differences.shrink_to_fit();
    ShadowExample {
        call: excerpt(&format!("({})", arguments.join(", ")), 0),
        at_ms: job.time_ms,
        differences,
        failed: false,
    }
}

/// Returns a difference with the parts of two texts that show it.
pub(super) fn difference(subject: &str, active: &str, candidate: &str) -> ShadowDifference {
    let pairs = active.bytes().zip(candidate.bytes());
    let common_bytes = pairs.take_while(|(left, right)| left == right).count();
    let is_visible = common_bytes + CONTEXT_BYTES <= TEXT_BYTES_MAX;
    let start = if is_visible {
        0
    } else {
        common_bytes - CONTEXT_BYTES
    };

    ShadowDifference {
        subject: excerpt(subject, 0),
        active: excerpt(active, start),
        candidate: excerpt(candidate, start),
    }
}

fn excerpt(text: &str, start: usize) -> String {
    let start = text.floor_char_boundary(start);
    let end = text.floor_char_boundary(start + TEXT_BYTES_MAX);
    let before = if start > 0 { "…" } else { "" };
    let after = if end < text.len() { "…" } else { "" };
    format!("{before}{}{after}", &text[start..end])
}

fn result_text(result: &Result<CallResult, Failure>) -> String {
    match result {
        Ok(CallResult::Bytes(bytes)) => bytes_text(bytes),
        Ok(CallResult::Value(value)) => lua_text(value),
        Err(failure) => failure_text(failure),
    }
}

fn failure_text(failure: &Failure) -> String {
    format!("{}: {}", failure_kind(failure), failure.message)
}

/// Returns all by which a client tells failures apart.
fn failure_kind(failure: &Failure) -> String {
    let mut words = vec![failure.reason.as_str()];
    for chosen in ["code", "procedure_reason"] {
        words.extend(failure.metadata.get(chosen).map(String::as_str));
    }
    words.join(" ")
}

/// Returns a text that no other bytes have.
fn bytes_text(bytes: &Bytes) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("{bytes:?}"),
    }
}

/// Returns a text that no other value has. JSON would not do, since it lacks bytes and infinities.
fn lua_text(value: &LuaValue) -> String {
    let entry_text = |entry: &LuaMapEntry| {
        let value = entry.value.as_ref().map(lua_text).unwrap_or_default();
        format!("{}: {value}", bytes_text(&entry.key))
    };
    match &value.kind {
        None | Some(Kind::Nil(_)) => "nil".to_owned(),
        Some(Kind::Boolean(boolean)) => boolean.to_string(),
        Some(Kind::Int64(integer)) => integer.to_string(),
        Some(Kind::Double(double)) => format!("{double:?}"),
        Some(Kind::Bytes(bytes)) => bytes_text(bytes),
        Some(Kind::List(list)) => format!(
            "[{}]",
            Vec::from_iter(list.values.iter().map(lua_text)).join(", ")
        ),
        Some(Kind::Map(map)) => format!(
            "{{{}}}",
            Vec::from_iter(map.entries.iter().map(entry_text)).join(", ")
        ),
    }
}

/// Describes all of a value, but a collection's elements only by their `description`.
fn value_text(value: Option<&Value>, description: Option<String>, now_ms: u64) -> String {
    let Some(value) = value else {
        return NOTHING.to_owned();
    };
    let mut text = match description {
        Some(description) => format!("a {description}"),
        None if value.collection.is_some() => format!("a {}", value.value_type().name()),
        None => bytes_text(&value.value),
    };
    if value.expires_at_ms != 0 {
        text += &format!(
            ", expires in {} ms",
            value.expires_at_ms.saturating_sub(now_ms)
        );
    }
    if value.flags != 0 {
        text += &format!(", flags {}", value.flags);
    }
    text
}

fn timer_text(record: Bytes) -> Result<String, Failure> {
    let timer = StoredTimer::decode(record).map_err(Failure::internal)?;
    let value = LuaValue::decode(timer.value).map_err(Failure::internal)?;
    let key = bytes_text(&timer.key);
    Ok(format!(
        "{}({key}, {}) at {}",
        timer.procedure,
        lua_text(&value),
        timer.at_ms
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_short_and_shows_where_two_texts_differ() {
        let filler = "€".repeat(1000);
        for common in (0..400).map(|length| "ä".repeat(length)) {
            let shown = difference("", &format!("{common}ö{filler}"), &format!("{common}ü"));
            assert!(
                shown.active.contains('ö') && shown.candidate.ends_with('ü'),
                "{shown:?}"
            );
            assert!(shown.active.trim_matches('…').len() <= TEXT_BYTES_MAX);
        }
    }
}
