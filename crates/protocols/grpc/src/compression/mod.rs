//! Serves calls that use gzip.
//!
//! Compression is a layer around a method, which only sees plain messages. All its work runs on the
//! gateway's threads for parsing, at the caller's cost. Only health checks are an exception, so
//! that they never wait behind strangers' work.
//!
//! Only a client that compresses gets compressed answers, since most libraries always announce that
//! they accept gzip. A message with several gzip members is refused.
//!
//! Source: "gRPC Compression" (<https://github.com/grpc/grpc/blob/master/doc/compression.md>).

mod answers;
mod gzip;
mod requests;

use answers::Compressor;
pub use gzip::fuzz_gzip;
use http::{HeaderMap, HeaderName, HeaderValue};
pub(crate) use requests::{decompress_small_body, decompress_stream_body};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::methods::{Call, Method, Pending};

pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";
const GZIP: &str = "gzip";
const SUPPORTED: &str = "gzip,identity";

/// Which messages of a call may be compressed.
///
/// Most libraries always say that they accept gzip. So only a compressed request shows that the
/// client wants to trade processor time for bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    Off,
    Requests,
    RequestsAndAnswers,
}

impl Compression {
    /// Reads a request's headers. Fails with UNIMPLEMENTED if they name another algorithm.
    #[inline]
    pub(crate) fn of(headers: &HeaderMap) -> Result<Compression, Status> {
        let Some(encoding) = headers.get(ENCODING) else {
            return Ok(Compression::Off);
        };
        match encoding.as_bytes() {
            b"identity" => Ok(Compression::Off),
            b"gzip" if accepts_gzip(headers) => Ok(Compression::RequestsAndAnswers),
            b"gzip" => Ok(Compression::Requests),
            other => Err(unsupported(other)),
        }
    }

    /// Passes a call to its method.
    #[inline]
    pub(crate) fn serve(self, method: &Method, call: Call) -> Pending {
        if self == Compression::Off {
            return method.serve(call);
        }
        self.serve_with_gzip(*method, call)
    }

    #[cold]
    fn serve_with_gzip(self, method: Method, call: Call) -> Pending {
        let compressor = (self == Compression::RequestsAndAnswers).then(|| Compressor::of(&call));
        Box::pin(async move {
            let mut answer = requests::decompress_and_serve(method, call).await?;
            let headers = answer.headers_mut();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(SUPPORTED));

            let Some(compressor) = compressor else {
                return Ok(answer);
            };
            headers.insert(ENCODING, HeaderValue::from_static(GZIP));
            Ok(answer.map(|body| compressor.wrap(body)))
        })
    }
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .flat_map(|list| list.as_bytes().split(|byte| *byte == b','))
        .any(|name| name.trim_ascii() == GZIP.as_bytes())
}

fn unsupported(encoding: &[u8]) -> Status {
    let encoding = String::from_utf8_lossy(encoding);
    let mut status = Status::unimplemented(format!(
        "grpc-encoding: \"{encoding:.100}\" is not supported, only gzip and identity"
    ));
    status
        .metadata_mut()
        .insert(ACCEPT_ENCODING, MetadataValue::from_static(SUPPORTED));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate(encoding: &str, accepted: &str) -> Result<Compression, Status> {
        let mut headers = HeaderMap::new();
        headers.insert(ENCODING, encoding.parse().unwrap());
        headers.insert(ACCEPT_ENCODING, accepted.parse().unwrap());
        Compression::of(&headers)
    }

    #[test]
    fn only_a_client_that_sends_and_accepts_gzip_gets_it() {
        for (encoding, accepted, expected) in [
            ("identity", "gzip", Compression::Off),
            ("gzip", "identity", Compression::Requests),
            ("gzip", "deflate, gzip", Compression::RequestsAndAnswers),
        ] {
            assert_eq!(negotiate(encoding, accepted).unwrap(), expected);
        }
    }

    #[test]
    fn the_refusal_of_another_encoding_is_short_and_names_the_supported_ones() {
        let refusal = negotiate(&"zstd".repeat(3000), "gzip").unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::Unimplemented);
        assert!(refusal.message().len() < 200);
        assert_eq!(
            refusal.into_http::<()>().headers()[ACCEPT_ENCODING],
            SUPPORTED
        );
    }
}
