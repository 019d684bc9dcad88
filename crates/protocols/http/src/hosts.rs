//! Refuses requests that a web page from another site may have sent.
//!
//! A browser lets any page send requests to any address that the user's computer can reach,
//! including this node's. If the page comes from another server, the header `Origin` names that
//! server. But the page's author may also point the page's host name to this node's address (DNS
//! rebinding). In that case, the browser believes that the page comes from the node, and only the
//! header `Host` shows that the name is not one of the node's. The GET of an image, a frame or a
//! link has no `Origin`, and only `Sec-Fetch-Site` shows where it comes from.
//!
//! No content type or special header can be required instead, since SPHiveDB's clients send
//! neither. The list of origins has no `*`, which would open a cluster without accounts to every
//! page that its operator visits.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use cirrus_proto::{Failure, Reason};
use cirrus_tls::Certificate;

static FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Who may address this node over HTTP, and by which names.
#[derive(Clone, Debug)]
pub struct HttpHosts {
    /// IP addresses are always accepted.
    names: Vec<String>,
    /// Those of pages from other servers that may call.
    origins: Vec<String>,
}

impl HttpHosts {
    /// Accepts the hosts of the node's own `addresses`, the further `names`, and "localhost". Pages
    /// of the `origins` may call, too.
    pub fn new<'a>(
        addresses: impl IntoIterator<Item = &'a str>,
        names: &[String],
        origins: &[String],
    ) -> HttpHosts {
        let mut all_names: Vec<String> = addresses
            .into_iter()
            .map(|address| host_of(address).to_owned())
            .collect();
        all_names.extend_from_slice(names);
        all_names.push("localhost".to_owned());
        HttpHosts {
            names: all_names,
            origins: origins.to_vec(),
        }
    }

    /// Whether a request has a header that browsers add.
    pub fn is_from_browser(headers: &HeaderMap) -> bool {
        headers.contains_key(ORIGIN) || headers.contains_key(&FETCH_SITE)
    }

    /// Refuses a request that a page from another site may have sent. `certificate` is that of its
    /// connection.
    pub fn admit(
        &self,
        headers: &HeaderMap,
        certificate: Option<&Certificate>,
    ) -> Result<(), Failure> {
        self.check(headers)
            .map_err(|problem| Failure::new(Reason::OriginNotAllowed, problem))?;

        // Browsers send client certificates automatically, even with requests that have no CORS
        // preflight. So a page from another origin must not be authenticated by one.
        let relies_on_certificate = certificate.is_some() && !headers.contains_key(AUTHORIZATION);
        if relies_on_certificate && self.is_listed(headers) {
            let problem = "a cross-origin request cannot authenticate with a client certificate; \
                           send a token in the Authorization header";
            return Err(Failure::new(Reason::OriginNotAllowed, problem));
        }
        Ok(())
    }

    /// Checks `Host`, `Origin` and `Sec-Fetch-Site`. An error is the text for the client.
    fn check(&self, headers: &HeaderMap) -> Result<(), String> {
        for host in headers.get_all(HOST).iter().map(trimmed_text) {
            if !self.accepts(host_of(&host)) {
                return Err(format!(
                    "the host name {host:?} is not allowed; add the name to the setting \
                     http_hosts, or use the node's IP address"
                ));
            }
        }

        let host = headers.get(HOST).map(trimmed_text);
        for origin in headers.get_all(ORIGIN).iter().map(trimmed_text) {
            if !is_same_origin(&origin, host.as_deref()) && !self.origins.contains(&origin) {
                return Err(format!(
                    "requests from the origin {origin:?} are not allowed; add the origin to the \
                     setting http_origins"
                ));
            }
        }

        self.check_fetch_site(headers)
    }

    fn check_fetch_site(&self, headers: &HeaderMap) -> Result<(), String> {
        // "none" is an address that the user has typed. "same-site" may be any other port or
        // subdomain.
        let foreign = headers
            .get_all(&FETCH_SITE)
            .iter()
            .find(|site| *site != "same-origin" && *site != "none");
        match foreign {
            Some(site) if !self.is_listed(headers) => Err(format!(
                "cross-site request refused: Sec-Fetch-Site is {site:?}, and the request has no \
                 Origin that the setting http_origins lists"
            )),
            _ => Ok(()),
        }
    }

    /// Whether a request comes from a page that may call only because its origin is listed.
    fn is_listed(&self, headers: &HeaderMap) -> bool {
        headers
            .get_all(ORIGIN)
            .iter()
            .any(|origin| self.origins.iter().any(|listed| origin == listed))
    }

    /// Whether a host is one of the node's names, or an IP address, which DNS cannot rebind.
    fn accepts(&self, host: &str) -> bool {
        host.parse::<Ipv4Addr>().is_ok()
            || host.parse::<Ipv6Addr>().is_ok()
            || self
                .names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Returns the host from `host:port`, `host` or `[address]:port`, without the dot at the end of a
/// fully qualified name.
pub fn host_of(authority: &str) -> &str {
    if let Some((address, _)) = authority
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        return address;
    }
    let host = authority
        .rsplit_once(':')
        .map_or(authority, |(host, _)| host);
    host.strip_suffix('.').unwrap_or(host)
}

/// Whether a page's origin, "scheme://host:port", matches the requested host. Both omit the port if
/// it is the scheme's default.
fn is_same_origin(origin: &str, host: Option<&str>) -> bool {
    let Some((_scheme, authority)) = origin.split_once("://") else {
        return false;
    };
    host.is_some_and(|host| authority.eq_ignore_ascii_case(host))
}

fn trimmed_text(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).trim().to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn check(headers: &[(&'static str, &str)]) -> Result<(), String> {
        let addresses = ["[::]:7180", "node-1.example:7100"];
        let hosts = HttpHosts::new(
            addresses,
            &["db.example".to_owned()],
            &["https://app.example".to_owned()],
        );
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        hosts.check(&headers.collect())
    }

    #[test]
    fn clients_that_are_no_pages_ask_by_address_by_name_or_without() {
        for host in [
            "127.0.0.1:7180",
            "10.1.2.3",
            "[::1]:7180",
            "localhost:80",
            "NODE-1.example",
            "db.example.:1",
            "DB.example",
        ] {
            assert_eq!(check(&[("host", host)]), Ok(()), "{host}");
        }
        assert_eq!(check(&[]), Ok(()));
    }

    #[test]
    fn a_name_that_is_not_the_nodes_is_refused() {
        for host in [
            "evil.example:7180",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "",
            "evil.example:127.0.0.1",
        ] {
            let refused = check(&[("host", host)]).unwrap_err();
            assert!(
                refused.contains("http_hosts") && refused.contains(host),
                "{refused}"
            );
        }
        assert!(check(&[("host", "127.0.0.1"), ("host", "evil.example")]).is_err());
    }

    #[test]
    fn what_a_browser_marks_as_from_another_site_needs_a_listed_origin() {
        for site in ["cross-site", "same-site"] {
            assert!(check(&[("sec-fetch-site", site)]).is_err(), "{site}");
            assert_eq!(
                check(&[("sec-fetch-site", site), ("origin", "https://app.example")]),
                Ok(())
            );
        }
        for site in ["same-origin", "none"] {
            assert_eq!(check(&[("sec-fetch-site", site)]), Ok(()));
        }
    }

    #[test]
    fn pages_of_other_servers_are_refused() {
        let ask = |origin| check(&[("host", "127.0.0.1:7180"), ("origin", origin)]);
        assert_eq!(ask("http://127.0.0.1:7180"), Ok(()));
        assert_eq!(ask("https://app.example"), Ok(()));
        for origin in [
            "http://app.example",
            "https://app.example.evil.example",
            "http://evil.example",
            "https://127.0.0.1",
            "http://127.0.0.1:8080",
            "null",
            "",
        ] {
            assert!(ask(origin).is_err(), "{origin}");
        }
        assert!(check(&[("origin", "http://evil.example")]).is_err());
    }
}
