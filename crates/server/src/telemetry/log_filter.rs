//! Changes the log's filter while the process runs.
//!
//! `tracing` caches for each place in the code whether it is enabled, and a change renews these
//! caches. A disabled line therefore costs no more than with a fixed filter.

use std::sync::OnceLock;
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::v1::LogFilter;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::{EnvFilter, Registry, reload};

use super::logging;

/// These modules log an error for every message that reaches a stopped group, which is normal while
/// a node stops. If a group has failed, its supervisor logs the reason.
const MUTED: &str = "openraft::raft::raft_inner=off,openraft::raft::stream_append=off";

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
const OVERRIDES_BYTES_MAX: usize = 1024;
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

static CONTROL: OnceLock<FilterControl> = OnceLock::new();

/// Controls the filter of the process's log.
pub(super) struct FilterControl {
    configured: String,
    handle: reload::Handle<EnvFilter, Registry>,
    overrides: Mutex<Overrides>,
}

#[derive(Default)]
struct Overrides {
    directives: String,
    expiry: Option<Expiry>,
}

struct Expiry {
    at: Instant,
    timer: JoinHandle<()>,
}

impl FilterControl {
    /// Returns a filter, and what controls it.
    pub(super) fn create(
        configured: &str,
    ) -> Result<(reload::Layer<EnvFilter, Registry>, FilterControl), ParseError> {
        let (filter, handle) = reload::Layer::new(combine(configured, "")?);
        let control = FilterControl {
            configured: configured.to_owned(),
            handle,
            overrides: Mutex::default(),
        };
        Ok((filter, control))
    }

    /// Makes this the process's control, once its filter is in use.
    pub(super) fn install(self) {
        CONTROL.get_or_init(|| self);
    }

    pub(super) fn installed() -> Result<&'static FilterControl, Failure> {
        CONTROL
            .get()
            .ok_or_else(|| Failure::internal("logging is not initialized in this process"))
    }

    pub(super) fn describe(&self) -> LogFilter {
        let overrides = self.overrides.lock();
        let expires_in_ms = overrides.expiry.as_ref().map_or(0, |expiry| {
            let left = expiry.at.saturating_duration_since(Instant::now());
            // 0 would mean never.
            (left.as_millis() as u64).max(1)
        });
        LogFilter {
            configured: self.configured.clone(),
            overrides: overrides.directives.clone(),
            expires_in_ms,
        }
    }

    /// Replaces the overrides, and their expiry.
    pub(super) fn set(
        &'static self,
        directives: &str,
        duration: Option<Duration>,
    ) -> Result<(), Failure> {
        check_directives(directives)
            .map_err(|problem| Failure::invalid_field("overrides", problem))?;
        if let Some(duration) = duration
            && duration > DURATION_MAX
        {
            let problem = format!(
                "is {}, above the limit of {} (7 days)",
                duration.as_millis(),
                DURATION_MAX.as_millis()
            );
            return Err(Failure::invalid_field("duration_ms", problem));
        }

        let mut overrides = self.overrides.lock();
        self.apply(&mut overrides, directives)?;
        if let Some(duration) = duration
            && !directives.is_empty()
        {
            let at = Instant::now() + duration;
            let timer = tokio::spawn(async move {
                tokio::time::sleep_until(at).await;
                self.expire(at);
            });
            overrides.expiry = Some(Expiry { at, timer });
        }
        Ok(())
    }

    fn expire(&self, at: Instant) {
        let mut overrides = self.overrides.lock();
        // Another change may have come while this waited for the lock.
        let is_current = overrides
            .expiry
            .as_ref()
            .is_some_and(|expiry| expiry.at == at);
        if is_current && let Err(failure) = self.apply(&mut overrides, "") {
            tracing::error!(
                %failure,
                "cannot restore the configured log filter; restart the node to restore the filter"
            );
        }
    }

    fn apply(&self, overrides: &mut Overrides, directives: &str) -> Result<(), Failure> {
        let filter = combine(&self.configured, directives)
            .map_err(|error| Failure::invalid_field("overrides", error))?;
        self.handle.reload(filter).map_err(Failure::internal)?;

        directives.clone_into(&mut overrides.directives);
        if let Some(expiry) = overrides.expiry.take() {
            expiry.timer.abort();
        }

        if directives.is_empty() {
            logging::announce("the configured log filter is restored");
        } else {
            logging::announce(&format!("the log's filter is overridden with {directives}"));
        }
        Ok(())
    }
}

/// Of two directives for the same module, the later one counts.
fn combine(configured: &str, overrides: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(format!("{MUTED},{configured},{overrides}"))
}

/// Is stricter than `EnvFilter`, which takes a misspelt level for the name of a module.
fn check_directives(directives: &str) -> Result<(), String> {
    let bytes = directives.len();
    if bytes > OVERRIDES_BYTES_MAX {
        return Err(format!(
            "has {bytes} bytes, above the limit of {OVERRIDES_BYTES_MAX}"
        ));
    }

    for directive in directives.split_terminator(',') {
        let is_valid = match directive.split_once('=') {
            Some((module, level)) => is_module(module) && is_level(level),
            None => is_level(directive),
        };
        if !is_valid {
            let levels = LEVELS.join(", ");
            return Err(format!(
                "{directive:?} is neither LEVEL nor MODULE=LEVEL. The levels are {levels}"
            ));
        }
    }
    Ok(())
}

fn is_level(text: &str) -> bool {
    LEVELS.iter().any(|level| level.eq_ignore_ascii_case(text))
}

fn is_module(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_:".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_filter_is_refused() {
        for good in ["", "DEBUG", "warn,cirrus_routing::router=trace"] {
            assert_eq!(check_directives(good), Ok(()));
            assert!(combine("info", good).is_ok(), "{good}");
        }
        for bad in ["degub", "a=loud", "a=", "=info", ",", "a[b]=info"] {
            assert!(check_directives(bad).is_err(), "{bad}");
        }
        assert!(check_directives(&"info,".repeat(300)).is_err());
    }
}
