//! The methods that the control plane and the features register. Their requests and answers travel
//! in boxes, so the way from a protocol to a handler is compiled once for all of them.

use std::any::Any;
use std::sync::Arc;

use cirrus_proto::codec::{AnyRequest, AnyResponse, RequestDecoder, Shaped};
use cirrus_proto::{Failure, Reason, Rpc};
use cirrus_routing::Routed;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _, TryStreamExt as _};

use super::{Method, Operation};
use crate::context::{RequestContext, RequestHead};
use crate::gateway::Gateway;
use crate::outcomes::PendingOutcome;
use crate::redaction::{self, Audience};
use crate::streams::Messages;
use crate::trace::TraceParent;

/// Defines a function `register(gateway, service)`, which registers a table of methods:
///
/// ```text
/// for service: Service;
///
/// Request => shape, what it needs,
///     |gateway, context, request| what runs it;
/// ```
///
/// The shape is [`one`], [`routed`] or [`stream`], and says what a row returns.
#[macro_export]
macro_rules! handlers {
    (
        for $service:ident: $service_type:ty;
        $(
            $request:ty => $shape:ident, $need:expr,
            |$gateway:pat_param, $context:pat_param, $message:pat_param| $run:expr;
        )*
    ) => {
        pub(crate) fn register(
            gateway: &mut $crate::Gateway,
            service: &::std::sync::Arc<$service_type>,
        ) {
            $({
                static METHOD: $crate::Method = $crate::Method::of::<$request>($need);
                gateway.register(
                    &METHOD,
                    service,
                    |$service, $gateway, $context, $message: $request| {
                        // Not every row uses the service.
                        let _ = $service;
                        $crate::registered::$shape::<$request>(async move { $run })
                    },
                );
            })*
        }
    };
}

/// What a registered method answers.
pub enum AnyAnswer {
    /// A single response.
    One(Box<dyn AnyResponse>),
    /// A stream of responses. The metrics count the request once the stream is open.
    Stream(Messages<Box<dyn AnyResponse>>),
}

/// A request that is being handled. [`one`], [`routed`] and [`stream`] make one.
pub type Answering<'a> = BoxFuture<'a, Result<Routed<AnyAnswer>, Failure>>;

/// Handles a request `R` for a service `S`.
pub type Handler<S, R> = for<'a> fn(&'a S, &'a Gateway, &'a RequestContext, R) -> Answering<'a>;

/// Answers with one response.
pub fn one<'a, R: Rpc>(
    work: impl Future<Output = Result<R::Response, Failure>> + Send + 'a,
) -> Answering<'a> {
    routed::<R>(work.map_ok(Routed::anywhere))
}

/// Answers with one response, and names the shard's leader if the request was forwarded.
pub fn routed<'a, R: Rpc>(
    work: impl Future<Output = Result<Routed<R::Response>, Failure>> + Send + 'a,
) -> Answering<'a> {
    work.map_ok(|routed| routed.map(|response| AnyAnswer::One(Box::new(response))))
        .boxed()
}

/// Answers with a stream of responses.
pub fn stream<'a, R: Rpc>(
    work: impl Future<Output = Result<Messages<R::Response>, Failure>> + Send + 'a,
) -> Answering<'a> {
    work.map_ok(|responses| {
        let boxed = responses.map_ok(|response| Box::new(response) as Box<dyn AnyResponse>);
        Routed::anywhere(AnyAnswer::Stream(Box::pin(boxed)))
    })
    .boxed()
}

/// A registered method.
pub struct Endpoint {
    method: &'static Method,
    handler: Box<dyn AnyHandler>,
    /// Decodes the request, or each message of a stream of requests.
    pub decoder: RequestDecoder<AnyRequest>,
    /// See [`Operation::trace_parent`].
    pub trace_parent: fn(&dyn Any) -> Option<TraceParent>,
}

impl Endpoint {
    /// Returns the operation for a request from [`Self::decoder`].
    pub fn operation(&self, request: AnyRequest) -> Registered<'_> {
        Registered {
            endpoint: self,
            request,
        }
    }

    /// Returns the operation of a method that takes a stream of requests.
    pub fn operation_on_stream(&self, requests: Messages<AnyRequest>) -> Registered<'_> {
        self.operation(Box::new(requests))
    }
}

trait AnyHandler: Send + Sync {
    fn handle<'a>(
        &'a self,
        gateway: &'a Gateway,
        context: &'a RequestContext,
        request: AnyRequest,
    ) -> Answering<'a>;
}

struct TypedHandler<S, R> {
    service: Arc<S>,
    unbox: fn(AnyRequest) -> R,
    handler: Handler<S, R>,
}

impl<S: Send + Sync, R> AnyHandler for TypedHandler<S, R> {
    fn handle<'a>(
        &'a self,
        gateway: &'a Gateway,
        context: &'a RequestContext,
        request: AnyRequest,
    ) -> Answering<'a> {
        (self.handler)(&self.service, gateway, context, (self.unbox)(request))
    }
}

fn unbox<T: 'static>(message: Box<dyn Any + Send>) -> T {
    *message
        .downcast()
        .expect("invariant: a method's name determines the types of its messages")
}

/// A request for a registered method.
pub struct Registered<'e> {
    endpoint: &'e Endpoint,
    request: AnyRequest,
}

impl Operation for Registered<'_> {
    type Response = AnyAnswer;

    fn method(&self) -> &'static Method {
        self.endpoint.method
    }

    fn answer_bytes(answer: &AnyAnswer) -> usize {
        match answer {
            AnyAnswer::One(response) => response.encoded_bytes(),
            AnyAnswer::Stream(_) => 0,
        }
    }

    fn trace_parent(&self) -> Option<TraceParent> {
        (self.endpoint.trace_parent)(&*self.request)
    }

    fn redact(answer: AnyAnswer, audience: Audience) -> AnyAnswer {
        match answer {
            AnyAnswer::One(_) => answer,
            AnyAnswer::Stream(responses) => {
                AnyAnswer::Stream(redaction::stream(responses, audience))
            }
        }
    }

    fn audit_stream(answer: AnyAnswer, pending: Box<PendingOutcome>) -> AnyAnswer {
        match answer {
            AnyAnswer::One(_) => answer,
            AnyAnswer::Stream(responses) => AnyAnswer::Stream(pending.follow(responses)),
        }
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<AnyAnswer>, Failure> {
        let Registered { endpoint, request } = self;
        endpoint.handler.handle(gateway, context, request).await
    }
}

impl Gateway {
    /// Makes `handler` serve the method with the request `R`. [`handlers!`] calls this.
    pub fn register<S: Send + Sync + 'static, R: Rpc + Default + Shaped>(
        &mut self,
        method: &'static Method,
        service: &Arc<S>,
        handler: Handler<S, R>,
    ) -> &mut Endpoint {
        let handler = TypedHandler {
            service: service.clone(),
            unbox,
            handler,
        };
        self.add_endpoint(method, RequestDecoder::<R>::BOXING, Box::new(handler))
    }

    /// Like [`Self::register`], for a method that takes a stream of requests.
    pub fn register_with_stream<S: Send + Sync + 'static, R: Rpc + Default + Shaped>(
        &mut self,
        method: &'static Method,
        service: &Arc<S>,
        handler: Handler<S, Messages<R>>,
    ) {
        let handler = TypedHandler {
            service: service.clone(),
            unbox: |requests| -> Messages<R> {
                Box::pin(unbox::<Messages<AnyRequest>>(requests).map_ok(unbox))
            },
            handler,
        };
        self.add_endpoint(method, RequestDecoder::<R>::BOXING, Box::new(handler));
    }

    fn add_endpoint(
        &mut self,
        method: &'static Method,
        decoder: RequestDecoder<AnyRequest>,
        handler: Box<dyn AnyHandler>,
    ) -> &mut Endpoint {
        let name = method.metrics.name();
        debug_assert!(!self.endpoints.contains_key(name), "{name} has one handler");
        self.declare(method);

        let endpoint = Endpoint {
            method,
            handler,
            decoder,
            trace_parent: |_| None,
        };
        self.endpoints.entry(name).or_insert(endpoint)
    }

    /// Returns the registered method with a name such as "Cluster/Status".
    ///
    /// # Errors
    /// PATH_NOT_FOUND if the node was built without the method's feature.
    pub fn endpoint(&self, name: &str) -> Result<&Endpoint, Failure> {
        self.endpoints.get(name).ok_or_else(|| {
            let problem = format!("this node was built without the method {name}");
            Failure::new(Reason::PathNotFound, problem)
        })
    }

    /// Like [`Self::serve`], for a registered method with one response.
    ///
    /// # Errors
    /// Those of [`Self::endpoint`] and [`Self::serve`].
    pub async fn call<R: Rpc>(
        &self,
        head: RequestHead,
        request: R,
    ) -> Result<R::Response, Failure> {
        Ok(self.call_routed(head, request).await?.value)
    }

    /// Like [`Self::call`], and also returns where the request was forwarded.
    pub(crate) async fn call_routed<R: Rpc>(
        &self,
        head: RequestHead,
        request: R,
    ) -> Result<Routed<R::Response>, Failure> {
        let routed = self.serve_by_name(head, R::NAME, Box::new(request)).await?;
        match routed.value {
            AnyAnswer::One(response) => Ok(Routed {
                value: unbox(response),
                leader_address: routed.leader_address,
            }),
            AnyAnswer::Stream(_) => Err(Failure::bug("the method answers with a stream")),
        }
    }

    /// Like [`Self::call`], for a method with a stream of responses.
    ///
    /// # Errors
    /// Like [`Self::call`].
    pub async fn open_stream<R: Rpc>(
        &self,
        head: RequestHead,
        request: R,
    ) -> Result<Messages<R::Response>, Failure> {
        match self
            .serve_by_name(head, R::NAME, Box::new(request))
            .await?
            .value
        {
            AnyAnswer::Stream(responses) => Ok(Box::pin(responses.map_ok(|boxed| unbox(boxed)))),
            AnyAnswer::One(_) => Err(Failure::bug("the method answers with one response")),
        }
    }

    fn serve_by_name(
        &self,
        head: RequestHead,
        name: &'static str,
        request: AnyRequest,
    ) -> BoxFuture<'_, Result<Routed<AnyAnswer>, Failure>> {
        Box::pin(async move {
            let operation = self.endpoint(name)?.operation(request);
            self.serve(head, operation).await
        })
    }
}
