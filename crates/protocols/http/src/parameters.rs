//! Reads the parts of a URL: a key as a segment of its path, and the parameters after the question
//! mark.

use std::str::FromStr;

use bytes::Bytes;
use cirrus_proto::Failure;
use percent_encoding::percent_decode;

/// Returns the segment of a path with this number, counted from 0. The result consists of bytes,
/// since a key need not be text.
pub(super) fn segment(path: &str, number: usize) -> Result<Bytes, Failure> {
    let segment = path
        .trim_start_matches('/')
        .split('/')
        .nth(number)
        .unwrap_or_default();
    Ok(decoded(segment)?.into())
}

/// Decodes percent-encoded characters, such as `%2F`.
fn decoded(text: &str) -> Result<Vec<u8>, Failure> {
    // `percent_decode` would pass a malformed code through unchanged.
    for after_percent in text.split('%').skip(1) {
        let code = after_percent.as_bytes().get(..2);
        if !code.is_some_and(|code| code.iter().all(u8::is_ascii_hexdigit)) {
            let problem = format!(
                "{text:?} has a % without two hexadecimal digits after it; write % itself as %25"
            );
            return Err(Failure::invalid_field("address", problem));
        }
    }
    Ok(percent_decode(text.as_bytes()).collect())
}

/// The parameters `name=value&…`. A handler takes those that it knows, and [`Parameters::end`]
/// refuses the rest.
pub struct Parameters {
    /// The names and values that the handler has not taken yet.
    remaining: Vec<(String, Vec<u8>)>,
}

impl Parameters {
    /// Parses a query, in which `+` stands for a space. A name without `=` has an empty value.
    pub(super) fn of(query: Option<&str>) -> Result<Parameters, Failure> {
        let mut remaining = Vec::new();
        for pair in query.unwrap_or_default().split('&') {
            if pair.is_empty() {
                continue;
            }
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decoded(&name.replace('+', " "))?;
            let value = decoded(&value.replace('+', " "))?;
            remaining.push((String::from_utf8_lossy(&name).into_owned(), value));
        }
        Ok(Parameters { remaining })
    }

    /// Removes all values of a parameter, and returns them in order.
    pub(super) fn all(&mut self, name: &str) -> Vec<Bytes> {
        let taken = self.remaining.extract_if(.., |(given, _)| given == name);
        taken.map(|(_, value)| value.into()).collect()
    }

    /// Removes a parameter, and returns its value; `None` if the parameter is missing.
    pub(super) fn bytes(&mut self, name: &str) -> Result<Option<Bytes>, Failure> {
        let mut values = self.all(name);
        match values.len() {
            0 | 1 => Ok(values.pop()),
            given => Err(Failure::invalid_field(
                name,
                format!("may be given only once, but was given {given} times"),
            )),
        }
    }

    /// Like [`Self::bytes`], for a filter whose empty value would select everything.
    pub(super) fn non_empty(&mut self, name: &str) -> Result<Option<Bytes>, Failure> {
        let value = self.bytes(name)?;
        if value.as_ref().is_some_and(Bytes::is_empty) {
            let problem = "is empty; give a value, or omit the parameter";
            return Err(Failure::invalid_field(name, problem));
        }
        Ok(value)
    }

    /// Removes a parameter, and parses its value. `kind` describes the expected value in the error.
    pub(super) fn parsed<T: FromStr>(
        &mut self,
        name: &str,
        kind: &str,
    ) -> Result<Option<T>, Failure> {
        let Some(value) = self.bytes(name)? else {
            return Ok(None);
        };
        let text = String::from_utf8_lossy(&value);
        match text.parse() {
            Ok(value) => Ok(Some(value)),
            Err(_) => Err(Failure::invalid_field(
                name,
                format!("{text:?} is not {kind}"),
            )),
        }
    }

    /// Removes a parameter that is `true` or `false`. A missing one is false.
    pub(super) fn flag(&mut self, name: &str) -> Result<bool, Failure> {
        Ok(self.parsed(name, "true or false")?.unwrap_or(false))
    }

    /// Refuses parameters that the handler has not taken. Otherwise, for example, a value would
    /// never expire because `ttl_ms` was misspelt.
    pub fn end(&self) -> Result<(), Failure> {
        match self.remaining.first() {
            None => Ok(()),
            Some((name, _)) => Err(Failure::invalid_field(
                name,
                "unknown query parameter; GET /v1/openapi.json lists the parameters",
            )),
        }
    }
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_address(text: &str) {
    drop((
        segment(text, 0),
        Parameters::of(Some(text)),
        super::host_of(text),
    ));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_key_is_a_segment_of_any_bytes() {
        assert_eq!(segment("/v1/keys/a%2Fb+c/increment", 2).unwrap(), "a/b+c");
        assert_eq!(segment("/v1/keys/%FF%00%25", 2).unwrap(), &b"\xff\0%"[..]);
        assert_eq!(segment("/v1/keys/", 2).unwrap(), "");
        for broken in ["/v1/keys/100%", "/v1/keys/%2", "/v1/keys/%2g%20"] {
            assert!(
                segment(broken, 2)
                    .unwrap_err()
                    .message
                    .contains("write % itself as %25"),
                "{broken}"
            );
        }
    }

    #[test]
    fn an_empty_filter_is_refused() {
        let user_in = |query| Parameters::of(Some(query)).unwrap().non_empty("user");
        assert!(user_in("user=").is_err());
        assert_eq!(user_in("").unwrap(), None);
        assert_eq!(user_in("user=ada").unwrap().unwrap(), "ada");
    }

    #[test]
    fn parameters_are_taken_by_name_and_others_refused() {
        let mut parameters =
            Parameters::of(Some("prefix=user%3A+1&limit=5&more=a&more=b&ttl=3")).unwrap();
        assert_eq!(parameters.bytes("prefix").unwrap().unwrap(), "user: 1");
        assert_eq!(
            parameters.parsed::<u64>("limit", "a number").unwrap(),
            Some(5)
        );
        assert_eq!(
            parameters.parsed::<u64>("absent", "a number").unwrap(),
            None
        );
        assert_eq!(parameters.all("more"), ["a", "b"]);
        assert!(
            parameters
                .end()
                .unwrap_err()
                .message
                .contains("ttl: unknown query parameter")
        );
        let mut twice = Parameters::of(Some("limit=1&limit=x&by=x")).unwrap();
        assert!(Parameters::of(Some("prefix=%")).is_err());
        assert!(
            twice
                .parsed::<u64>("limit", "a number")
                .unwrap_err()
                .message
                .contains("given 2 times")
        );
        assert!(
            twice
                .parsed::<u64>("by", "a number")
                .unwrap_err()
                .message
                .contains("\"x\" is not a number")
        );
    }
}
