//! Reports the certificates that expire soon, or have expired: the node's own, the one for
//! browsers, those of its authorities, and those that its clients use.

use cirrus_control_plane::Condition;
use cirrus_proto::time;
use cirrus_proto::v1::HealthFinding;
use cirrus_tls::{Certificate, ClientCertificate};

const MINUTE_MS: u64 = 60 * 1000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// A certificate that an operator must replace is reported this long before it expires.
const WARNED_BEFORE_MS: u64 = 7 * DAY_MS;
/// The same for an authority, since every client then needs new files.
const AUTHORITY_WARNED_BEFORE_MS: u64 = 30 * DAY_MS;
/// How long one refusal of an expired client certificate is reported.
const REFUSAL_REPORTED_FOR_MS: u64 = 5 * MINUTE_MS;
/// For how long after the expiry refusals are reported. Anybody can send an expired certificate,
/// so nobody must be able to keep the alert alive.
const EXPIRED_REPORTED_FOR_MS: u64 = 60 * MINUTE_MS;
/// Maximum number of client certificates that a node names.
const CLIENTS_NAMED_MAX: usize = 5;

/// Says that the node's own certificate has expired, if it has.
pub(crate) fn own_expired(own: &Certificate, now_ms: u64) -> Option<String> {
    let has_expired = own.expires_at_ms < now_ms;
    has_expired.then(|| {
        format!(
            "the certificate expired at {}: replace it",
            time(own.expires_at_ms)
        )
    })
}

/// Says that the node's own certificate expires soon, unless the node can still renew it in time.
/// `lifetime_ms` is that of the certificates that the node issues to itself, or 0.
pub(crate) fn own_expiring(own: &Certificate, lifetime_ms: u64, now_ms: u64) -> Option<String> {
    // The node renews its certificate when a third of the time is left.
    let renews_itself = lifetime_ms > 0 && own.authority != 0;
    let warned_before_ms = if renews_itself {
        WARNED_BEFORE_MS.min(lifetime_ms / 4)
    } else {
        WARNED_BEFORE_MS
    };

    let left_ms = own.expires_at_ms.checked_sub(now_ms)?;
    let is_soon = left_ms < warned_before_ms;
    is_soon.then(|| {
        format!(
            "the certificate expires at {}: replace it",
            time(own.expires_at_ms)
        )
    })
}

/// Reports a node's certificate for browsers.
pub(crate) fn web_finding(node_id: u64, web: &Certificate, now_ms: u64) -> Option<HealthFinding> {
    let condition = match web.expires_at_ms.checked_sub(now_ms) {
        None => Condition::CertificateExpired,
        Some(left_ms) if left_ms < WARNED_BEFORE_MS => Condition::CertificateExpiring,
        Some(_) => return None,
    };
    Some(condition.finding(format!(
        "the web certificate of node {node_id} is only valid until {}: replace it in tls.web_dir",
        time(web.expires_at_ms)
    )))
}

/// Reports the trusted authority that expires first. That is critical if no valid one is left.
pub(crate) fn authority_finding(authorities: &[Certificate], now_ms: u64) -> Option<HealthFinding> {
    let ends_ms = authorities.iter().map(|authority| authority.expires_at_ms);
    let first_ms = ends_ms.clone().min()?;
    if first_ms.saturating_sub(now_ms) >= AUTHORITY_WARNED_BEFORE_MS {
        return None;
    }

    let condition = if ends_ms.max()? < now_ms {
        Condition::CertificateExpired
    } else {
        Condition::CertificateExpiring
    };
    Some(condition.finding(format!(
        "a certificate authority in ca.crt is only valid until {}: replace it, or use `cirrus cert \
         rotate`",
        time(first_ms)
    )))
}

/// Reports the first of the client certificates that need an operator.
pub(crate) fn client_findings(in_use: &[ClientCertificate], now_ms: u64) -> Vec<HealthFinding> {
    let found = in_use
        .iter()
        .filter_map(|used| client_finding(used, now_ms));
    found.take(CLIENTS_NAMED_MAX).collect()
}

fn client_finding(used: &ClientCertificate, now_ms: u64) -> Option<HealthFinding> {
    let end_ms = used.expires_at_ms;
    let account = used.account.escape_debug();
    let advice = "give the client a new certificate from `cirrus cert issue`";

    if now_ms < end_ms {
        let is_soon = end_ms - now_ms < WARNED_BEFORE_MS;
        return is_soon.then(|| {
            Condition::ClientCertificateExpiring.finding(format!(
                "a client of account {account} has used a certificate that is only valid until {}: \
                 {advice}",
                time(end_ms)
            ))
        });
    }

    let is_refused = now_ms < used.last_refused_ms? + REFUSAL_REPORTED_FOR_MS;
    let is_reported = is_refused && now_ms < end_ms + EXPIRED_REPORTED_FOR_MS;
    is_reported.then(|| {
        Condition::ClientCertificateExpired.finding(format!(
            "a client of account {account} was refused, since its certificate expired at {}: \
             {advice}",
            time(end_ms)
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const END_MS: u64 = 1000 * DAY_MS;

    fn certificate(expires_at_ms: u64) -> Certificate {
        Certificate {
            names: None,
            hosts: Vec::new(),
            expires_at_ms,
            authority: 1,
        }
    }

    #[test]
    fn a_node_that_renews_its_certificate_warns_only_if_the_renewal_is_overdue() {
        let own = certificate(END_MS);
        assert!(own_expiring(&own, 0, END_MS - DAY_MS).is_some());
        assert!(own_expiring(&own, 3 * DAY_MS, END_MS - DAY_MS).is_none());
        assert!(own_expiring(&own, 3 * DAY_MS, END_MS - DAY_MS / 2).is_some());
    }

    #[test]
    fn a_web_certificate_is_announced_before_it_is_critical() {
        let web = certificate(END_MS);
        let is_critical = |now_ms| web_finding(1, &web, now_ms).map(|found| found.is_critical());
        assert_eq!(is_critical(END_MS / 2), None);
        assert_eq!(is_critical(END_MS - DAY_MS), Some(false));
        assert_eq!(is_critical(END_MS + 1), Some(true));
    }

    #[test]
    fn an_expired_authority_is_critical_only_if_it_is_the_last_one() {
        let is_critical = |authorities: &[Certificate], now_ms| {
            authority_finding(authorities, now_ms).map(|finding| finding.is_critical())
        };
        let both = [certificate(END_MS), certificate(2 * END_MS)];
        assert_eq!(is_critical(&both, END_MS / 2), None);
        assert_eq!(is_critical(&both[..1], END_MS - DAY_MS), Some(false));
        assert_eq!(is_critical(&both[..1], END_MS + 1), Some(true));
        assert_eq!(is_critical(&both, END_MS + 1), Some(false));
    }

    #[test]
    fn an_expired_client_certificate_is_critical_only_while_it_is_refused() {
        let is_critical = |last_refused_ms, now_ms| {
            let used = ClientCertificate {
                account: "shop".to_owned(),
                expires_at_ms: END_MS,
                epoch: 0,
                last_refused_ms,
            };
            client_finding(&used, now_ms).map(|finding| finding.is_critical())
        };
        assert_eq!(is_critical(None, END_MS / 2), None);
        assert_eq!(is_critical(None, END_MS - 1), Some(false));
        assert_eq!(is_critical(None, END_MS + 1), None);
        assert_eq!(is_critical(Some(END_MS), END_MS + 1), Some(true));
        assert_eq!(is_critical(Some(END_MS), END_MS + 9 * MINUTE_MS), None);
        assert_eq!(is_critical(Some(END_MS + DAY_MS), END_MS + DAY_MS), None);
    }
}
