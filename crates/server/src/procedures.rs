//! Implements the service `Procedures`.

use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{Action, Resource};
use cirrus_cluster::Routed;
use cirrus_engine::schedules;
use cirrus_proto::internal::v1::{Command, command, query, query_result, reply};
use cirrus_proto::v1::procedures_server::Procedures;
use cirrus_proto::v1::{
    ActivateLibraryRequest, ActivateLibraryResponse, CallRequest, CallResponse, DeleteLibraryRequest,
    DeleteLibraryResponse, DeleteScheduleRequest, DeleteScheduleResponse, FollowLogsRequest, GetLibraryRequest,
    GetLibraryResponse, KillCallRequest, KillCallResponse, ListLibrariesRequest, ListLibrariesResponse,
    ListLibraryVersionsRequest, ListLibraryVersionsResponse, ListRunningCallsRequest, ListRunningCallsResponse,
    ListSchedulesRequest, ListSchedulesResponse, RollbackLibraryRequest, RollbackLibraryResponse,
    ScheduleProcedureRequest, ScheduleProcedureResponse, SetLibraryLimitsRequest, SetLibraryLimitsResponse,
    UploadLibraryRequest, UploadLibraryResponse,
};
use cirrus_proto::{Failure, Reason};
use futures::StreamExt as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use crate::edge::{Arrival, Edge, fitting, mismatched_reply, read_span};
use crate::handlers::handlers;
use crate::logs::{Events, Logs};
use crate::security::caller_of;

/// How long to wait for each node when collecting the list of running calls.
const PATIENCE: Duration = Duration::from_secs(1);

/// Serves procedure libraries, calls and schedules.
pub(crate) struct ProceduresService {
    edge: Arc<Edge>,
    logs: Logs,
    rpcs: Rpcs,
}

handlers! {
    Procedures for ProceduresService {
        type FollowLogsStream = Events;

        async fn follow_logs(&self, request: Request<FollowLogsRequest>) -> Result<Response<Events>, Status> {
            let (edge, caller) = (Arc::clone(&self.edge), caller_of(request.extensions()));
            let while_allowed = move |event| {
                let (rights, resource) = (edge.gate.rights(), Resource::Request("Procedures/FollowLogs"));
                rights.check_quietly(&rights.policy(), &caller, |check| check(Action::Upload, resource))?;
                event
            };
            Ok(Response::new(self.logs.follow(request.into_inner())?.map(while_allowed).boxed()))
        }
    }

    upload_library UploadLibrary(UploadLibraryRequest) -> UploadLibraryResponse: node.definitions;
    activate_library ActivateLibrary(ActivateLibraryRequest) -> ActivateLibraryResponse: node.definitions;
    rollback_library RollbackLibrary(RollbackLibraryRequest) -> RollbackLibraryResponse: node.definitions;
    set_library_limits SetLibraryLimits(SetLibraryLimitsRequest) -> SetLibraryLimitsResponse: node.definitions;
    list_libraries ListLibraries(ListLibrariesRequest) -> ListLibrariesResponse: node.definitions;
    list_library_versions ListLibraryVersions(ListLibraryVersionsRequest) -> ListLibraryVersionsResponse: node.definitions;
    get_library GetLibrary(GetLibraryRequest) -> GetLibraryResponse: node.definitions;
    delete_library DeleteLibrary(DeleteLibraryRequest) -> DeleteLibraryResponse: node.definitions;
    call Call(CallRequest) -> CallResponse: run;
    list_running_calls ListRunningCalls(ListRunningCallsRequest) -> ListRunningCallsResponse: running;
    kill_call KillCall(KillCallRequest) -> KillCallResponse: kill;
    schedule_procedure ScheduleProcedure(ScheduleProcedureRequest) -> ScheduleProcedureResponse: schedule;
    list_schedules ListSchedules(ListSchedulesRequest) -> ListSchedulesResponse: node.definitions;
    delete_schedule DeleteSchedule(DeleteScheduleRequest) -> DeleteScheduleResponse: node.definitions;
}

impl ProceduresService {
    pub(crate) fn new(edge: Arc<Edge>, logs: Logs) -> Self {
        ProceduresService { edge, logs, rpcs: Rpcs::new() }
    }

    async fn running(
        &self,
        arrival: Arrival,
        _: ListRunningCallsRequest,
    ) -> Result<Routed<ListRunningCallsResponse>, Failure> {
        // A node that does not answer must not use up the whole deadline.
        let patience = arrival.deadline.saturating_duration_since(Instant::now()) / 2;
        let bound = Instant::now() + patience.min(PATIENCE);
        Ok(Routed::anywhere(self.edge.node.calls().list_running_calls(bound).await))
    }

    async fn kill(&self, arrival: Arrival, request: KillCallRequest) -> Result<Routed<KillCallResponse>, Failure> {
        self.edge.node.calls().kill_call(request, arrival.deadline, true).await.map(Routed::anywhere)
    }

    async fn schedule(
        &self,
        arrival: Arrival,
        request: ScheduleProcedureRequest,
    ) -> Result<Routed<ScheduleProcedureResponse>, Failure> {
        // Check the call now, for example whether all its keys are in one shard. Otherwise its errors would only appear when the call is
        // due. Nobody may schedule a call that it could not make itself.
        self.edge.route(&Command::of(&arrival.caller, command::Kind::Call(schedules::call(&request))))?;
        self.edge.node.definitions().schedule_procedure(request, arrival.deadline).await.map(Routed::anywhere)
    }

    /// Runs a call. The call is a read if the procedure is declared read-only, or if the request sets a consistency. All other calls, and
    /// all dry runs, are commands.
    async fn run(&self, arrival: Arrival, request: CallRequest) -> Result<Routed<CallResponse>, Failure> {
        let any_replica = request.consistency != 0;
        let is_read = !request.dry_run && (any_replica || self.edge.node.evaluators().is_read_only(&request));
        // A read-only call needs fewer rights than a command, so the caller is added only when the call runs as one.
        let mut command = Command::own(command::Kind::Call(request));
        let shard_id = self.edge.route(&command)?;
        if is_read && let Some(command::Kind::Call(request)) = &command.kind {
            let span = read_span(self.rpcs.call.name(), shard_id);
            let (kind, consistency) = (query::Kind::Call(request.clone()), request.consistency);
            match self.edge.query(shard_id, kind, consistency, &arrival).instrument(span).await {
                Ok(Routed { value: query_result::Kind::Call(value), leader_address }) => {
                    return Ok(Routed { value, leader_address });
                }
                Ok(_) => return Err(mismatched_reply()),
                // This node's catalog is outdated: in the current version, the procedure is not declared read-only. Run the call as a
                // command.
                Err(failure) if failure.reason == Reason::NotReadOnly && !any_replica => {}
                Err(failure) => return Err(failure),
            }
        }
        self.edge.gate.rights().check(&arrival.caller, |check| cirrus_access::needs::of_command(&command, check))?;
        command.caller = Some(arrival.caller.clone());
        let routed = self.edge.execute_on(shard_id, &self.rpcs.call, &arrival, command).await?;
        fitting(routed, |reply| if let reply::Kind::Call(value) = reply { Some(value) } else { None })
    }
}
