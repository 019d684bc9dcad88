//! Turns large answers into JSON at their client's cost, and within its share of memory.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_gateway::{Authenticated, Gateway};
use cirrus_limiter::Permit;
use cirrus_proto::Failure;

/// An answer takes up to about this many times its size as JSON.
const JSON_FACTOR: usize = 6;

/// Converts the answers for one client and one user's data.
#[derive(Clone)]
pub struct Converter {
    pub(super) gateway: Arc<Gateway>,
    pub(super) client: Authenticated,
    pub(super) user: Bytes,
}

/// A text whose memory counts towards its client's share until it has been sent.
struct Counted {
    text: String,
    _permit: Option<Permit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Converter {
    /// Returns a message as text.
    pub(super) async fn text<M: prost::Message + 'static>(
        &self,
        message: M,
        convert: impl FnOnce(&M) -> String + Send + 'static,
    ) -> Result<Bytes, Failure> {
        self.text_of_size(message.encoded_len(), move || convert(&message))
            .await
    }

    /// Like `Self::text`, for what would be a message of this size.
    pub async fn text_of_size(
        &self,
        bytes: usize,
        convert: impl FnOnce() -> String + Send + 'static,
    ) -> Result<Bytes, Failure> {
        let (text, _permit) = self
            .gateway
            .convert_answer((&self.client, &self.user), JSON_FACTOR * bytes, convert)
            .await?;
        Ok(Bytes::from_owner(Counted { text, _permit }))
    }
}
