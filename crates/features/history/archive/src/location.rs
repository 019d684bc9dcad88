//! Finds the store that a URL names. Credentials come from the environment, so that a URL never
//! contains a secret.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::{Failure, with_causes};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, RetryConfig};

const URL_BYTES_MAX: usize = 512;
const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// Where the files at a URL are.
pub(crate) struct Location {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// The path in that store.
    pub(crate) root: Path,
}

fn invalid(url: &str, problem: &str) -> Failure {
    Failure::invalid_field("url", format!("{:?} {problem}", format!("{url:.200}")))
}

/// Checks a URL, and returns it without `file://` and without slashes at its end.
///
/// # Errors
/// INVALID_FIELD.
pub fn normal_url(url: &str) -> Result<String, Failure> {
    if url.len() > URL_BYTES_MAX {
        let problem = format!("has {} bytes, the limit is {URL_BYTES_MAX}", url.len());
        return Err(invalid(url, &problem));
    }

    let without_file_scheme = url.strip_prefix("file://").unwrap_or(url);
    let normal = without_file_scheme.trim_end_matches('/');
    let path = match normal.split_once("://") {
        Some((scheme, bucket_and_path)) if SCHEMES.contains(&scheme) => {
            if bucket_and_path.contains(['@', '?', '#']) {
                // This failure does not quote the URL, which may contain a secret.
                return Err(Failure::invalid_field(
                    "url",
                    "must not contain @, ? or #; pass credentials in environment variables instead",
                ));
            }
            bucket_and_path
        }
        None if normal.starts_with('/') => &normal[1..],
        _ => {
            return Err(invalid(
                url,
                "must be an absolute path, s3://BUCKET/PATH, gs://BUCKET/PATH or \
                 az://CONTAINER/PATH",
            ));
        }
    };

    if !path.split('/').all(is_valid_part) {
        return Err(invalid(
            url,
            "must not contain control characters, or parts that are empty, \".\" or \"..\"",
        ));
    }
    Ok(normal.to_owned())
}

fn is_valid_part(part: &str) -> bool {
    !["", ".", ".."].contains(&part) && !part.contains(char::is_control)
}

/// Returns the store of a normal URL, and the path in it. This may read files with certificates and
/// credentials.
pub(crate) fn open(url: &str) -> Result<Location, Failure> {
    let unusable = |error: &(dyn std::error::Error + 'static)| {
        invalid(url, &format!("cannot be used: {}", with_causes(error)))
    };
    let Some((scheme, bucket_and_path)) = url.split_once("://") else {
        let root = Path::parse(url).map_err(|error| unusable(&error))?;
        let store = Arc::new(LocalFileSystem::new().with_fsync(true));
        return Ok(Location { store, root });
    };

    let (bucket, path) = bucket_and_path
        .split_once('/')
        .unwrap_or((bucket_and_path, ""));
    let store = open_bucket(scheme, bucket).map_err(|error| unusable(&error))?;
    let root = Path::parse(path).map_err(|error| unusable(&error))?;
    Ok(Location { store, root })
}

/// Returns a cloud's store. The scheme must be one of [`SCHEMES`].
fn open_bucket(scheme: &str, bucket: &str) -> object_store::Result<Arc<dyn ObjectStore>> {
    cirrus_tls::install_provider();
    // Nodes try again by themselves, and people want to see the reason soon.
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };

    match scheme {
        "s3" => {
            let builder = with_checksums(AmazonS3Builder::from_env()).with_bucket_name(bucket);
            Ok(Arc::new(builder.with_retry(retry).build()?))
        }
        "gs" => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
            Ok(Arc::new(builder.with_retry(retry).build()?))
        }
        _ => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket);
            Ok(Arc::new(builder.with_retry(retry).build()?))
        }
    }
}

/// Makes each upload carry a checksum, without which a bucket with Object Lock refuses it. Some
/// S3-compatible servers refuse checksums, so the variable of Amazon's own clients turns them off.
fn with_checksums(builder: AmazonS3Builder) -> AmazonS3Builder {
    let is_turned_off = std::env::var("AWS_REQUEST_CHECKSUM_CALCULATION")
        .is_ok_and(|value| value.eq_ignore_ascii_case("when_required"));
    let chosen_algorithm = builder.get_config_value(&AmazonS3ConfigKey::Checksum);
    if is_turned_off || chosen_algorithm.is_some() {
        return builder;
    }
    builder.with_checksum_algorithm(Checksum::SHA256)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn uploads_to_s3_have_a_checksum_unless_the_operator_has_chosen_another() {
        let algorithm =
            |builder| with_checksums(builder).get_config_value(&AmazonS3ConfigKey::Checksum);
        let default = algorithm(AmazonS3Builder::new());
        assert_eq!(default, Some(Checksum::SHA256.to_string()));

        let chosen = AmazonS3Builder::new().with_checksum_algorithm(Checksum::CRC64NVME);
        assert_eq!(algorithm(chosen), Some(Checksum::CRC64NVME.to_string()));
    }

    #[test]
    fn one_place_has_one_url_and_no_url_has_a_secret() {
        for (url, normal) in [
            ("/a/b/", "/a/b"),
            ("file:///a", "/a"),
            ("s3://b/", "s3://b"),
            ("az://c/d", "az://c/d"),
        ] {
            assert_eq!(normal_url(url).unwrap(), normal);
        }
        for url in [
            "",
            "/",
            "a/b",
            "/a/../b",
            "/a//b",
            "http://a/b",
            "s3://",
            "/a\n",
            &"/a".repeat(300),
        ] {
            assert_eq!(
                normal_url(url).unwrap_err().metadata["field"],
                "url",
                "{url}"
            );
        }
        assert!(
            !normal_url("s3://key:secret@bucket")
                .unwrap_err()
                .message
                .contains("secret")
        );
    }
}
