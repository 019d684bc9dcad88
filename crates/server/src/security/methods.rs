//! What each gRPC method needs before its request is read.

use cirrus_access::Action;

/// Who may use a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Anybody, even without TLS.
    Nothing,
    /// Anybody with TLS. The request contains the proof, or the answer is public.
    Tls,
    /// A node with a certificate, which need not have joined yet.
    Node,
    /// A member of the cluster.
    Member,
    /// Anybody whose credentials count. The service checks the keys and databases in the request.
    Caller,
    /// A caller with this right, according to the catalog's leader.
    Right(Action),
    /// The same according to this node, since the method must work while the catalog has no leader.
    LocalRight(Action),
}

/// Returns the need of a path. A method that is missing here needs an administrator.
pub(super) fn need_of(path: &str) -> Need {
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    match (service.strip_prefix("cirrus.v1.").unwrap_or(service), method) {
        ("KeyValue" | "Changes", _)
        | ("Procedures", "Call")
        | ("Sql", "Execute" | "Query" | "QueryStream" | "Remove" | "Describe" | "List" | "Export" | "Import")
        | ("History", "Get" | "Query")
        | ("Cluster", "Status")
        | ("Access", "CreateToken" | "TestAccess") => Need::Caller,
        ("cirrus.internal.v1.Node", "Greet" | "Join") => Need::Node,
        ("cirrus.internal.v1.Node", _) => Need::Member,
        ("grpc.health.v1.Health", _) => Need::Nothing,
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _)
        | ("Security", "Enroll") => Need::Tls,
        ("Procedures", _) => Need::Right(Action::Upload),
        ("Sql", _) => Need::Right(Action::Schema),
        ("Cluster", "Recover") | ("Security", "GetSecurityStatus") => Need::LocalRight(Action::Cluster),
        ("Cluster", _) | ("Access", "GetUsage") => Need::Right(Action::Cluster),
        ("Backups" | "History", _) => Need::Right(Action::Backup),
        ("Access", "FollowAudit") => Need::LocalRight(Action::Audit),
        _ => Need::Right(Action::Access),
    }
}

/// Whether a method only looks. Programs repeat such requests every second, so the audit log has them only if they are denied.
pub(super) fn only_looks(path: &str) -> bool {
    path.contains("/Get") || path.contains("/List")
}
