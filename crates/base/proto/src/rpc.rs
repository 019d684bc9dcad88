//! The methods of the public API. `build/rpcs.rs` generates their list from `proto/`.

use prost::Message;

/// The request of a method of `cirrus.v1`. No two methods have the same one.
pub trait Rpc: Message + Clone + 'static {
    /// The answer, or each message of a stream of answers.
    type Response: Message + Default + 'static;
    /// The service and the method, such as "KeyValue/Get".
    const NAME: &'static str;
    /// The path in HTTP, such as "/cirrus.v1.KeyValue/Get".
    const PATH: &'static str;
    /// `None` if `KeyValue.Pipeline` cannot carry this request.
    const PIPELINE_FIELDS: Option<PipelineFields>;
}

/// The numbers of a method's fields in the messages of a pipeline.
#[derive(Clone, Copy, Debug)]
pub struct PipelineFields {
    /// In `PipelineRequest`.
    pub request: u32,
    /// In `PipelineResponse`.
    pub response: u32,
}

/// An entry of [`RPCS`].
#[derive(Clone, Copy)]
pub struct ListedRpc {
    /// See [`Rpc::NAME`].
    pub name: &'static str,
    /// Whether the client sends a stream of requests, instead of one.
    pub takes_stream: bool,
}

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));
