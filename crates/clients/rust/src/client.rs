//! The client: how it connects, and the settings in which its clones may differ.

use std::fmt;
use std::time::Duration;

use crate::admin::Admin;
use crate::raw::RawClient;
use crate::{Authorization, ClientConfig, Consistency, Result};

/// A client of one cluster. Clones are cheap and share connections, the shard map and the request
/// ids.
///
/// It sends each request to the leader of the key's shard, and repeats it if a node fails. A write
/// still takes effect only once.
#[derive(Clone)]
pub struct Client {
    raw: RawClient,
    consistency: Consistency,
}

impl Client {
    /// Creates a client, and asks the endpoints for the shard map, which contains the leader of
    /// each shard. Fails if none of them answers within [`ClientConfig::timeout`], and at once if
    /// all of them refuse. Nodes answer even before they have joined a cluster.
    ///
    /// ```no_run
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::{Client, ClientConfig};
    ///
    /// let client = Client::connect(ClientConfig::new(["db1:7100", "db2:7100"])).await?;
    /// client.put("greeting", "hello").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(config: ClientConfig) -> Result<Client> {
        Ok(Client {
            raw: RawClient::connect(config).await?,
            consistency: Consistency::default(),
        })
    }

    /// Returns a clone of this client whose requests have another timeout.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let patient = client.with_timeout(std::time::Duration::from_secs(60));
    /// patient.put("report", "ready").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client {
            raw: self.raw.with_timeout(timeout),
            consistency: self.consistency,
        }
    }

    /// Returns a clone of this client whose gets, scans and SQL queries have another consistency.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::Consistency;
    ///
    /// let perhaps_old = client
    ///     .with_consistency(Consistency::Stale)
    ///     .get("visits")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Client {
        Client {
            raw: self.raw.clone(),
            consistency,
        }
    }

    /// Returns a clone of this client that sends each request as a gRPC call of its own. By
    /// default, concurrent requests share a stream, which is faster. But a node then goes on with a
    /// request whose future was dropped, and a proxy does not see single requests.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// client.without_pipelining().put("report", "ready").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn without_pipelining(&self) -> Client {
        Client {
            raw: self.raw.without_pipelining(),
            consistency: self.consistency,
        }
    }

    /// Returns the maximum time that a request of this client may take.
    pub fn timeout(&self) -> Duration {
        self.raw.timeout()
    }

    /// Returns the consistency of this client's gets, scans and SQL queries.
    pub fn consistency(&self) -> Consistency {
        self.consistency
    }

    /// Returns the handle with which the client's token can be replaced.
    pub fn authorization(&self) -> &Authorization {
        self.raw.authorization()
    }

    /// Returns the requests that manage the cluster, its libraries and its schemas.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// client
    ///     .admin()
    ///     .upload_library("greeter", "function greet(key) return 'hello' end")
    ///     .await?;
    /// assert!(!client.admin().status().await?.nodes.is_empty());
    /// # Ok(()) }
    /// ```
    pub fn admin(&self) -> Admin<'_> {
        Admin::new(&self.raw)
    }

    /// Returns the level below this API, which takes and returns the protocol's own messages.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::v1::CallRequest;
    ///
    /// let request = CallRequest {
    ///     procedure: "counters.incr".into(),
    ///     key: "hits".into(),
    ///     dry_run: true,
    ///     ..Default::default()
    /// };
    /// assert!(client.raw().send(request).await?.dry_run.is_some());
    /// # Ok(()) }
    /// ```
    #[inline]
    pub fn raw(&self) -> &RawClient {
        &self.raw
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("addresses", &self.raw.addresses())
            .field("timeout", &self.timeout())
            .field("consistency", &self.consistency)
            .finish()
    }
}
