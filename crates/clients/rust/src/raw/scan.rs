//! A scan as a stream of pairs. If the node that serves it is lost, another node continues the
//! scan.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::v1::{KeyValuePair, ScanRequest, ScanResponse};
use futures::Stream;
use futures::stream::{self, BoxStream, StreamExt as _};
use tonic::{Request, Streaming};

use crate::ClientError;
use crate::range::continue_after;
use crate::raw::RawClient;
use crate::transport::attempt::{open_stream, within};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

/// Maximum number of keys that one request counts, so that each request ends within the timeout.
const COUNT_STEP: u64 = 10_000;

impl RawClient {
    /// Counts the keys that a scan would return. The client's timeout applies to each step.
    pub async fn count(&self, mut request: ScanRequest) -> Result<u64, ClientError> {
        let limit = match request.limit {
            0 => u64::MAX,
            limit => limit,
        };
        request.count_only = true;
        request.keys_only = true;

        let mut count = 0;
        loop {
            request.limit = COUNT_STEP.min(limit - count);
            let response = Progress::new(self.clone(), request.clone())
                .read_page()
                .await?;
            let Some(response) = response else {
                return Err(Failure::internal("the node has sent no count").into());
            };

            count += response.count;
            if response.cursor.is_empty() || count >= limit {
                return Ok(count);
            }
            request.cursor = response.cursor;
        }
    }
}

/// A stream of pairs in the scan's order. It ends after an error.
pub struct Pairs {
    pages: BoxStream<'static, Result<Vec<KeyValuePair>, ClientError>>,
    page: std::vec::IntoIter<KeyValuePair>,
}

impl Pairs {
    pub(super) fn new(client: RawClient, request: ScanRequest) -> Self {
        let progress = Progress::new(client, request);
        Pairs {
            pages: stream::try_unfold(progress, next_page).boxed(),
            page: Vec::new().into_iter(),
        }
    }

    /// Reads all remaining pairs.
    pub async fn collect(mut self) -> Result<Vec<KeyValuePair>, ClientError> {
        let mut pairs: Vec<KeyValuePair> = self.page.collect();
        while let Some(page) = self.pages.next().await {
            pairs.extend(page?);
        }
        Ok(pairs)
    }
}

impl Stream for Pairs {
    type Item = Result<KeyValuePair, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pair) = self.page.next() {
                return Poll::Ready(Some(Ok(pair)));
            }
            match ready!(self.pages.poll_next_unpin(context)) {
                Some(Ok(page)) => self.page = page.into_iter(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// The progress of a scan. `request` always asks for the remaining pairs.
struct Progress {
    client: RawClient,
    request: ScanRequest,
    open: Option<(Arc<Node>, Streaming<ScanResponse>)>,
    /// Whether the request's limit has been reached.
    ended: bool,
}

/// One step of the stream of pages: returns the next page, with the state for the next step. `None`
/// ends the stream.
async fn next_page(
    mut progress: Progress,
) -> Result<Option<(Vec<KeyValuePair>, Progress)>, ClientError> {
    if progress.ended {
        return Ok(None);
    }
    let Some(page) = progress.read_page().await? else {
        return Ok(None);
    };
    progress.advance(&page.pairs);
    Ok(Some((page.pairs, progress)))
}

impl Progress {
    fn new(client: RawClient, request: ScanRequest) -> Progress {
        Progress {
            client,
            request,
            open: None,
            ended: false,
        }
    }

    /// Reads the next page, on another node if necessary. Returns `None` after the last one.
    async fn read_page(&mut self) -> Result<Option<ScanResponse>, ClientError> {
        let mut retry = self.client.retry_for_read();
        let mut node = match &self.open {
            Some((node, _)) => Arc::clone(node),
            None => self.client.router().choose(Route::Any, None),
        };
        loop {
            let limit = retry.time_left();
            match within(limit, self.try_page(&node, limit)).await {
                Ok(page) => return Ok(page),
                Err(cause) => {
                    self.open = None;
                    node = self
                        .client
                        .recover(&mut retry, Route::Any, &node, cause)
                        .await?;
                }
            }
        }
    }

    /// Reads the next page from `node`, over the open stream or a new one.
    async fn try_page(
        &mut self,
        node: &Arc<Node>,
        limit: Duration,
    ) -> Result<Option<ScanResponse>, AttemptError> {
        if self.open.is_none() {
            let pages = open_stream(node, limit, Request::new(self.request.clone())).await?;
            self.open = Some((Arc::clone(node), pages));
        }
        match &mut self.open {
            Some((_, pages)) => Ok(pages.message().await?),
            None => Ok(None),
        }
    }

    /// Makes the request ask only for the pairs after this page, in case it is sent again.
    fn advance(&mut self, page: &[KeyValuePair]) {
        let Some(last) = page.last() else { return };
        continue_after(&mut self.request, &last.key);
        // In a request, the limit 0 means none.
        if self.request.limit > 0 {
            self.request.limit = self.request.limit.saturating_sub(page.len() as u64);
            self.ended = self.request.limit == 0;
        }
    }
}
