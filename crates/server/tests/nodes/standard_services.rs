//! Health and reflection know everything that a client meets, and accept gzip.

use std::time::Duration;

use prost::Message as _;
use prost_types::FileDescriptorProto;
use tokio::time::Instant;
use tonic::codec::CompressionEncoding::Gzip;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use super::{BOUND, Node, start};

async fn reflect(node: &Node, question: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    };
    let mut client = ServerReflectionClient::new(node.channel.clone()).send_compressed(Gzip);
    let call = client.server_reflection_info(futures::stream::iter([request]));
    let mut answers = call.await.unwrap().into_inner();
    let answer = answers.message().await.unwrap().unwrap();
    answer.message_response.unwrap()
}

async fn file(node: &Node, question: MessageRequest) -> FileDescriptorProto {
    let MessageResponse::FileDescriptorResponse(files) = reflect(node, question).await else {
        panic!("the answer has no files");
    };
    FileDescriptorProto::decode(files.file_descriptor_proto[0].as_slice()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_service_that_reflection_lists_is_healthy() {
    let node = start().await;
    let answer = reflect(&node, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(list) = answer else {
        panic!("the answer has no services");
    };
    assert_eq!(list.service.len(), cirrus_grpc::public_services().len());

    let mut health = HealthClient::new(node.channel.clone()).send_compressed(Gzip);
    let deadline = Instant::now() + BOUND;
    for service in list.service {
        let request = HealthCheckRequest {
            service: service.name,
        };
        loop {
            let answer = health.check(request.clone()).await;
            if answer.is_ok_and(|answer| answer.get_ref().status() == ServingStatus::Serving) {
                break;
            }
            assert!(Instant::now() < deadline, "{request:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_describes_all_services_and_the_details_of_errors() {
    let node = start().await;
    let mut symbols = cirrus_grpc::public_services();
    for name in ["Status", "ErrorInfo", "RetryInfo", "BadRequest"] {
        symbols.insert(format!("google.rpc.{name}"));
    }

    for symbol in symbols {
        let described = file(&node, MessageRequest::FileContainingSymbol(symbol)).await;
        if described.package() == "cirrus.v1" {
            assert!(described.options.unwrap().go_package.is_some());
        }
        for import in described.dependency {
            file(&node, MessageRequest::FileByFilename(import)).await;
        }
    }
    node.stop().await;
}
