//! Implements the service `History`. The node sets no deadlines here, since the time depends on the size of a backup. The work stops when
//! the client leaves.

use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{Action, Resource, needs};
use cirrus_cluster::Routed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::history_server::History;
use cirrus_proto::v1::{self, RestoreUsersRequest, RestoreUsersResponse};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::admission::{Admission, Admitted};
use crate::edge::{Arrival, Edge, code_of};
use crate::handlers::handlers;
use crate::observation::Rpc;
use crate::stop::stops;

/// Maximum number of concurrent requests. Each one may hold hundreds of megabytes of the past in memory.
const REQUESTS_MAX: usize = 4;
/// A client that does not read for this long loses its place.
const UNREAD_MAX: Duration = Duration::from_secs(20);
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the past, and restores users.
pub(crate) struct HistoryService {
    edge: Arc<Edge>,
    admission: Admission,
    restore_users: Rpc,
    stopping: watch::Receiver<bool>,
    rpcs: Rpcs,
}

handlers! {
    History for HistoryService {
        type RestoreUsersStream = ReceiverStream<Result<RestoreUsersResponse, Status>>;

        async fn restore_users(
            &self,
            request: Request<RestoreUsersRequest>,
        ) -> Result<Response<Self::RestoreUsersStream>, Status> {
            Ok(Response::new(self.start_restoring(request.into_inner())?))
        }
    }

    get Get(v1::HistoryGetRequest) -> v1::HistoryGetResponse: get_past;
    query Query(v1::HistoryQueryRequest) -> v1::HistoryQueryResponse: query_past;
}

impl HistoryService {
    pub(crate) fn new(edge: Arc<Edge>, stopping: watch::Receiver<bool>) -> Self {
        let admission = Admission::new("reads of the past", REQUESTS_MAX);
        HistoryService { edge, admission, restore_users: Rpc::new("History/RestoreUsers"), stopping, rpcs: Rpcs::new() }
    }

    fn admit(&self, caller: &Caller) -> Result<Admitted, Failure> {
        self.edge.node.cluster().check_speaks_for_cluster()?;
        self.admission.admit_for(caller)
    }

    async fn read<R>(
        &self,
        arrival: &Arrival,
        resource: Resource<'_>,
        reading: impl Future<Output = Result<R, Failure>>,
    ) -> Result<Routed<R>, Failure> {
        self.edge.gate.check_with_latest(&arrival.caller, Action::Read, resource).await?;
        let (_admitted, mut stopping) = (self.admit(&arrival.caller)?, self.stopping.clone());
        tokio::select! {
            answer = reading => answer.map(Routed::anywhere),
            failure = stops(&mut stopping) => Err(failure),
        }
    }

    async fn get_past(
        &self,
        arrival: Arrival,
        request: v1::HistoryGetRequest,
    ) -> Result<Routed<v1::HistoryGetResponse>, Failure> {
        self.read(&arrival, Resource::Key(&request.key.clone()), self.edge.node.past().get_past(request)).await
    }

    async fn query_past(
        &self,
        arrival: Arrival,
        request: v1::HistoryQueryRequest,
    ) -> Result<Routed<v1::HistoryQueryResponse>, Failure> {
        self.read(
            &arrival,
            needs::database(request.database.clone().as_ref())?,
            self.edge.node.past().query_past(request),
        )
        .await
    }

    /// In the metrics, the request counts as answered once the stream is open.
    fn start_restoring(
        &self,
        request: RestoreUsersRequest,
    ) -> Result<ReceiverStream<Result<RestoreUsersResponse, Status>>, Failure> {
        let (observation, admitted) = (self.restore_users.begin(), self.admit(&Caller::default()));
        observation.answer(code_of(&admitted));
        let (admitted, node, mut stopping) = (admitted?, Arc::clone(&self.edge.node), self.stopping.clone());
        let (messages, stream) = mpsc::channel(1);
        tokio::spawn(async move {
            let (finished, mut users) = mpsc::channel(1);
            // Ends when the restore has dropped `finished`, or the client has left or does not read. The restore then stops.
            let forwarding = async {
                let sign_of_life = |_| Some(RestoreUsersResponse::default());
                while let Some(user) =
                    tokio::time::timeout(SIGN_OF_LIFE_INTERVAL, users.recv()).await.unwrap_or_else(sign_of_life)
                    && messages.send_timeout(Ok(user), UNREAD_MAX).await.is_ok()
                {}
                users.close();
            };
            let outcome = tokio::select! {
                (outcome, ()) = futures::future::join(node.user_restore().restore_users(request, finished), forwarding) => outcome,
                () = messages.closed() => return,
                failure = stops(&mut stopping) => Err(failure),
            };
            drop(admitted);
            if let Err(failure) = outcome {
                // If this fails, the client has left and needs no answer.
                let _ = messages.send(Err(failure.into())).await;
            }
        });
        Ok(ReceiverStream::new(stream))
    }
}
