//! Removes what a debug bundle must not contain from texts that Cirrus has written.

use cirrus_proto::v1::StatusResponse;

use crate::health::Condition;

/// Stands for a text that was left out.
pub const REDACTED: &str = "[redacted]";

/// Keeps only the scheme of each URL. Any other part may have credentials.
pub fn without_urls(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before, url)) = rest.split_once("://") {
        redacted.push_str(&format!("{before}://{REDACTED}"));
        // A password may contain spaces.
        let from_host = url.rsplit_once('@').map_or(url, |(_, host)| host);
        rest = from_host.trim_start_matches(|letter: char| !letter.is_whitespace());
    }
    redacted.push_str(rest);
    redacted
}

/// Shortens "what has happened: its cause". The cause may quote a key, or another program.
pub fn without_cause(text: &str) -> String {
    match text.split_once(": ") {
        Some((summary, _)) => format!("{}: {REDACTED}", without_urls(summary)),
        None => without_urls(text),
    }
}

/// Removes users' names and the texts of errors. It remains visible that there is an error.
pub(super) fn redact_status(status: &mut StatusResponse) {
    status.retain_findings(|finding| !Condition::is_for_operators(finding));
    status.not_ready = without_cause(&status.not_ready);
    for shard in &mut status.shards {
        redact(&mut shard.problem);
        for hot in &mut shard.hot_users {
            hot.user = REDACTED.into();
        }
    }

    for details in status
        .nodes
        .iter_mut()
        .filter_map(|node| node.details.as_mut())
    {
        details.not_ready = without_cause(&details.not_ready);
        redact(&mut details.new_replica_problem);
        redact(&mut details.accept_problem);
        redact(&mut details.security_problem);
        details.backup_problems.iter_mut().for_each(redact);
        for finding in &mut details.findings {
            finding.message = without_cause(&finding.message);
        }
    }
}

fn redact(text: &mut String) {
    if !text.is_empty() {
        *text = REDACTED.to_owned();
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::{HotUser, NodeDetails, NodeStatus, ShardStatus};

    use super::*;

    #[test]
    fn only_the_scheme_of_a_url_is_kept() {
        assert_eq!(
            without_urls("from s3://ada:a b@c@host/x to az://host?sig=secret now"),
            "from s3://[redacted] to az://[redacted] now"
        );
    }

    #[test]
    fn a_status_names_no_user_and_quotes_no_error() {
        let details = NodeDetails {
            not_ready: "the log failed: planted".into(),
            new_replica_problem: "planted".into(),
            accept_problem: "planted".into(),
            security_problem: "planted".into(),
            backup_problems: vec!["planted".into()],
            findings: vec![Condition::NodeFailed.finding("node 1 is not ready: planted".into())],
            ..Default::default()
        };
        let mut status = StatusResponse {
            not_ready: details.not_ready.clone(),
            nodes: vec![NodeStatus {
                details: Some(details),
                ..Default::default()
            }],
            shards: vec![ShardStatus {
                problem: "planted".into(),
                hot_users: vec![HotUser {
                    user: "planted".into(),
                    waits: 1,
                }],
                ..Default::default()
            }],
            ..Default::default()
        };
        redact_status(&mut status);
        assert!(!format!("{status:?}").contains("planted"));
    }
}
