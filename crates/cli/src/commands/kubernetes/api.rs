//! Requests to the API of Kubernetes, as the pod's service account, and within its namespace.

use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Method, StatusCode};
use serde_json::Value;

use crate::failure::CommandError;

/// Kubernetes mounts the account's token here, with the API's authority and the namespace.
const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);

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
}

impl From<ApiError> for CommandError {
    fn from(error: ApiError) -> Self {
        CommandError::local(format!("Kubernetes: {}", error.message))
    }
}

fn read(name: &str) -> Result<String, ApiError> {
    let path = format!("{ACCOUNT_DIRECTORY}/{name}");
    std::fs::read_to_string(&path)
        .map_err(|error| ApiError::local(anyhow::anyhow!(error).context(path)))
}

impl Api {
    pub(super) fn of_this_pod() -> Result<Api, ApiError> {
        let variable = |name: &str| {
            std::env::var(name).map_err(|_| {
                ApiError::local(anyhow::anyhow!("{name} is not set: run this in a pod"))
            })
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let origin = if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };
        cirrus_tls::install_provider();
        let authorities =
            Certificate::from_pem_bundle(read("ca.crt")?.as_bytes()).map_err(ApiError::local)?;
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only(authorities)
            .timeout(TIMEOUT);
        Ok(Api {
            client: client.build().map_err(ApiError::local)?,
            origin,
            namespace: read("namespace")?.trim().to_owned(),
        })
    }

    /// Returns an object of a kind such as "Secret", or `None` if it does not exist.
    pub(super) async fn get(&self, kind: &str, name: &str) -> Result<Option<Value>, ApiError> {
        match self.send(Method::GET, &self.url(kind, name), None).await {
            Err(ApiError {
                status: Some(StatusCode::NOT_FOUND),
                ..
            }) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Creates an object. Fails if it exists with other contents.
    ///
    /// A role can limit this server-side apply to one name, which it cannot do for a plain POST.
    /// Since each request has a new field manager, it conflicts with every earlier one.
    pub(super) async fn create(&self, object: &Value) -> Result<Value, ApiError> {
        self.patch(
            object,
            &format!("?fieldManager=cirrus-{:x}", rand::random::<u64>()),
            "apply-patch+yaml",
        )
        .await
    }

    /// Creates an object, or overwrites its fields.
    pub(super) async fn apply(&self, object: &Value) -> Result<Value, ApiError> {
        self.patch(
            object,
            "?fieldManager=cirrus&force=true",
            "apply-patch+yaml",
        )
        .await
    }

    /// Changes the given fields of an object, and removes those that are null. With a
    /// `resourceVersion`, fails if that is outdated.
    pub(super) async fn merge(&self, object: &Value) -> Result<Value, ApiError> {
        self.patch(object, "", "merge-patch+json").await
    }

    async fn patch(&self, object: &Value, query: &str, format: &str) -> Result<Value, ApiError> {
        let [kind, name] = [&object["kind"], &object["metadata"]["name"]]
            .map(|text| text.as_str().unwrap_or_default());
        self.send(
            Method::PATCH,
            &(self.url(kind, name) + query),
            Some((format, object)),
        )
        .await
    }

    fn url(&self, kind: &str, name: &str) -> String {
        let group = match kind {
            "StatefulSet" => "apis/apps",
            "Lease" => "apis/coordination.k8s.io",
            _ => "api",
        };
        format!(
            "{}/{group}/v1/namespaces/{}/{}s/{name}",
            self.origin,
            self.namespace,
            kind.to_lowercase()
        )
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<Value, ApiError> {
        // Kubernetes replaces the token before it expires.
        let mut request = self
            .client
            .request(method, url)
            .bearer_auth(read("token")?.trim());
        if let Some((format, body)) = body {
            request = request
                .header(CONTENT_TYPE, format!("application/{format}"))
                .body(body.to_string());
        }
        let answer = request.send().await.map_err(ApiError::local)?;
        let status = answer.status();
        let body = answer.bytes().await.map_err(ApiError::local)?;
        let object = serde_json::from_slice::<Value>(&body).map_err(ApiError::local);
        if status.is_success() {
            return object;
        }
        let reason = object
            .ok()
            .and_then(|object| object["message"].as_str().map(str::to_owned));
        Err(ApiError {
            status: Some(status),
            message: reason.unwrap_or_else(|| status.to_string()),
        })
    }
}
