//! Requests to the API of Kubernetes, as the pod's service account, and within its namespace.

use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, RequestBuilder, StatusCode};
use serde_json::Value;

use crate::failure::CommandError;

/// Kubernetes mounts the account's token here, with the API's authority and the namespace.
const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);

/// The content types of a server-side apply, and of a merge.
const APPLY_PATCH: &str = "application/apply-patch+yaml";
const MERGE_PATCH: &str = "application/merge-patch+json";

pub(super) struct Api {
    client: reqwest::Client,
    origin: String,
    namespace: String,
}

/// A request that has failed.
#[derive(Debug)]
pub(super) struct ApiError {
    /// `None` if the API has not answered.
    pub(super) status: Option<StatusCode>,
    pub(super) message: String,
}

impl ApiError {
    fn local(error: impl Into<anyhow::Error>) -> ApiError {
        ApiError {
            status: None,
            message: format!("{:#}", error.into()),
        }
    }

    /// Creates the error for an answer that reports a failure. Its message is the one in the body
    /// or, if there is none, the status.
    fn from_answer(status: StatusCode, body: &[u8]) -> ApiError {
        let object: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = match object["message"].as_str() {
            Some(message) => message.to_owned(),
            None => status.to_string(),
        };
        ApiError {
            status: Some(status),
            message,
        }
    }
}

impl From<ApiError> for CommandError {
    fn from(error: ApiError) -> Self {
        CommandError::local(format!("Kubernetes: {}", error.message))
    }
}

fn read_account_file(name: &str) -> Result<String, ApiError> {
    let path = format!("{ACCOUNT_DIRECTORY}/{name}");
    std::fs::read_to_string(&path)
        .map_err(|error| ApiError::local(anyhow::anyhow!(error).context(path)))
}

fn environment_variable(name: &str) -> Result<String, ApiError> {
    std::env::var(name).map_err(|_| {
        ApiError::local(anyhow::anyhow!(
            "{name} is not set; run this command in a Kubernetes pod"
        ))
    })
}

impl Api {
    /// Finds the API through the variables and files that Kubernetes gives each pod.
    pub(super) fn of_this_pod() -> Result<Api, ApiError> {
        let host = environment_variable("KUBERNETES_SERVICE_HOST")?;
        let port = environment_variable("KUBERNETES_SERVICE_PORT")?;
        let is_ipv6 = host.contains(':');
        let origin = if is_ipv6 {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };

        cirrus_tls::install_provider();
        let pem = read_account_file("ca.crt")?;
        let authorities = Certificate::from_pem_bundle(pem.as_bytes()).map_err(ApiError::local)?;
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only(authorities)
            .timeout(TIMEOUT)
            .build()
            .map_err(ApiError::local)?;

        let namespace = read_account_file("namespace")?.trim().to_owned();
        Ok(Api {
            client,
            origin,
            namespace,
        })
    }

    /// Returns an object of a kind such as "Secret", or `None` if it does not exist.
    pub(super) async fn get(&self, kind: &str, name: &str) -> Result<Option<Value>, ApiError> {
        match send(self.client.get(self.url(kind, name))).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.status == Some(StatusCode::NOT_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates an object. Fails if it exists with other contents.
    ///
    /// A role can limit this server-side apply to one name, which it cannot do for a plain POST.
    /// Since each request has a new field manager, it conflicts with every earlier one.
    pub(super) async fn create(&self, object: &Value) -> Result<Value, ApiError> {
        let query = format!("?fieldManager=cirrus-{:x}", rand::random::<u64>());
        self.patch(object, &query, APPLY_PATCH).await
    }

    /// Creates an object, or overwrites its fields.
    pub(super) async fn apply(&self, object: &Value) -> Result<Value, ApiError> {
        let query = "?fieldManager=cirrus&force=true";
        self.patch(object, query, APPLY_PATCH).await
    }

    /// Changes the given fields of an object, and removes those that are null. With a
    /// `resourceVersion`, fails if that is outdated.
    pub(super) async fn merge(&self, object: &Value) -> Result<Value, ApiError> {
        self.patch(object, "", MERGE_PATCH).await
    }

    /// Sends an object to the URL for its kind and name, followed by `query`.
    async fn patch(
        &self,
        object: &Value,
        query: &str,
        content_type: &str,
    ) -> Result<Value, ApiError> {
        let kind = object["kind"].as_str().unwrap_or_default();
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let url = self.url(kind, name) + query;

        let request = self.client.patch(url).header(CONTENT_TYPE, content_type);
        send(request.body(object.to_string())).await
    }

    fn url(&self, kind: &str, name: &str) -> String {
        let group = match kind {
            "StatefulSet" => "apis/apps",
            _ => "api",
        };
        format!(
            "{}/{group}/v1/namespaces/{}/{}s/{name}",
            self.origin,
            self.namespace,
            kind.to_lowercase()
        )
    }
}

/// Sends a request with the token of the pod's account, and returns the answer's JSON.
async fn send(request: RequestBuilder) -> Result<Value, ApiError> {
    // The token is read each time, since Kubernetes replaces it before it expires.
    let token = read_account_file("token")?;
    let request = request.bearer_auth(token.trim());

    let answer = request.send().await.map_err(ApiError::local)?;
    let status = answer.status();
    let bytes = answer.bytes().await.map_err(ApiError::local)?;
    if !status.is_success() {
        return Err(ApiError::from_answer(status, &bytes));
    }
    serde_json::from_slice(&bytes).map_err(ApiError::local)
}
