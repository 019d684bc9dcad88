//! Finds the store that a URL names. Credentials come from the environment, so that a URL never
//! contains a secret.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Failure;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, RetryConfig};

const URL_BYTES_MAX: usize = 512;
const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

fn invalid(url: &str, problem: &str) -> Failure {
    Failure::invalid_field("url", format!("{:?} {problem}", format!("{url:.200}")))
}

/// Checks a URL, and returns it without `file://` and without slashes at its end.
///
/// # Errors
/// INVALID_FIELD.
pub fn normal_url(url: &str) -> Result<String, Failure> {
    if url.len() > URL_BYTES_MAX {
        return Err(invalid(
            url,
            &format!("has {} bytes, the limit is {URL_BYTES_MAX}", url.len()),
        ));
    }
    let normal = url
        .strip_prefix("file://")
        .unwrap_or(url)
        .trim_end_matches('/');
    let path = match normal.split_once("://") {
        Some((scheme, rest)) if SCHEMES.contains(&scheme) && !rest.contains(['@', '?', '#']) => {
            rest
        }
        Some((scheme, _)) if SCHEMES.contains(&scheme) => {
            return Err(Failure::invalid_field(
                "url",
                "must not contain @, ? or #: put credentials into the environment",
            ));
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
    match path
        .split('/')
        .all(|part| !["", ".", ".."].contains(&part) && !part.contains(char::is_control))
    {
        true => Ok(normal.to_owned()),
        false => Err(invalid(
            url,
            "must not contain control characters, or parts that are empty, \".\" or \"..\"",
        )),
    }
}

/// Returns the store of a normal URL, and the path in it. This may read files with certificates and
/// credentials.
pub(crate) fn open(url: &str) -> Result<(Arc<dyn ObjectStore>, Path), Failure> {
    let unusable =
        |error: &dyn std::error::Error| invalid(url, &format!("cannot be used: {error}"));
    let Some((scheme, rest)) = url.split_once("://") else {
        let root = Path::parse(url).map_err(|error| unusable(&error))?;
        return Ok((Arc::new(LocalFileSystem::new().with_fsync(true)), root));
    };
    cirrus_tls::install_provider();
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    // Nodes try again by themselves, and people want to see the reason soon.
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };
    fn shared(store: impl ObjectStore) -> Arc<dyn ObjectStore> {
        Arc::new(store)
    }
    let store = match scheme {
        "s3" => AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_retry(retry)
            .build()
            .map(shared),
        "gs" => GoogleCloudStorageBuilder::from_env()
            .with_bucket_name(bucket)
            .with_retry(retry)
            .build()
            .map(shared),
        _ => MicrosoftAzureBuilder::from_env()
            .with_container_name(bucket)
            .with_retry(retry)
            .build()
            .map(shared),
    };
    Ok((
        store.map_err(|error| unusable(&error))?,
        Path::parse(path).map_err(|error| unusable(&error))?,
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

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
