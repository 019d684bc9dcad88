//! A macro that implements a service from a table of its unary requests. Each row contains a method, its messages and its handler.

/// Implements a service of `cirrus.v1`. Also defines the struct `Rpcs`, with the metrics of each request in the table.
///
/// | last word of a row | handler of the request |
/// | --- | --- |
/// | `shard` | the shard of the request's keys, which runs the command with the same name |
/// | `node.PART` | the method with the same name of that part of `ClusterNode` |
/// | any other name | the service's method with that name |
///
/// The braces contain the trait's other items, such as streaming methods.
macro_rules! handlers {
    (
        $api:ident for $service:ident { $($others:tt)* }
        $($method:ident $name:ident($request:ty) -> $response:ty: $answers:ident $(.$part:ident)*;)*
    ) => {
        struct Rpcs {
            $($method: $crate::observation::Rpc,)*
        }

        impl Rpcs {
            fn new() -> Rpcs {
                Rpcs {
                    $($method: $crate::observation::Rpc::new(concat!(stringify!($api), "/", stringify!($name))),)*
                }
            }
        }

        #[tonic::async_trait]
        impl $api for $service {
            $($others)*

            $(async fn $method(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$response>, tonic::Status> {
                $crate::handlers::handlers!(@row $answers $(.$part)*, self, request, $method, $name)
            })*
        }
    };
    (@row shard, $service:ident, $request:ident, $method:ident, $name:ident) => {{
        use cirrus_proto::internal::v1::{command, reply};
        let unwrap = |reply| if let reply::Kind::$name(response) = reply { Some(response) } else { None };
        $service.edge.command(&$service.rpcs.$method, $request, command::Kind::$name, unwrap).await
    }};
    (@row node $(.$part:ident)+, $service:ident, $request:ident, $method:ident, $name:ident) => {{
        let handle = |arrival: $crate::edge::Arrival, message| async move {
            $service.edge.node$(.$part())+.$method(message, arrival.deadline).await.map(cirrus_cluster::Routed::anywhere)
        };
        $service.edge.unary(&$service.rpcs.$method, $request, handle).await
    }};
    (@row $own:ident, $service:ident, $request:ident, $method:ident, $name:ident) => {
        $service.edge.unary(&$service.rpcs.$method, $request, |arrival, message| $service.$own(arrival, message)).await
    };
}

pub(crate) use handlers;
