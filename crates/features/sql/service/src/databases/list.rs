//! Lists the databases of all shards, page by page. A page token names slots and not shards, so it
//! stays valid across splits.

use bytes::Bytes;
use cirrus_proto::internal::v1::{
    Query, SqlListPosition, SqlListRange, SqlShardList, SqlShardListResult, query,
};
use cirrus_proto::v1::{SlotRange, SqlDatabaseInfo, SqlListRequest, SqlListResponse};
use cirrus_proto::{Failure, Principal};
use cirrus_routing::{MAY_FORWARD, RequestPath};
use prost::Message as _;
use tokio::time::Instant;

/// A range can be halved 14 times, and each time leaves one more range in the token. Each of them
/// names a database.
const TOKEN_RANGES_MAX: usize = 16;
const TOKEN_BYTES_MAX: usize = 64 * 1024;

/// Returns one page of the list of all databases, ordered by the slots of their shards.
///
/// # Errors
/// INVALID_FIELD for an invalid page token, and those of
/// [`Router::query`](cirrus_routing::Router::query).
pub(crate) async fn list_databases(
    path: &RequestPath,
    principal: Principal<'_>,
    mut request: SqlListRequest,
    deadline: Instant,
) -> Result<SqlListResponse, Failure> {
    // The shards get the request without these two fields.
    let user = std::mem::take(&mut request.user);
    let page_token = std::mem::take(&mut request.page_token);

    let is_first_page = page_token.is_empty();
    let mut remaining = ranges_of(page_token).ok_or_else(|| {
        Failure::invalid_field(
            "page_token",
            "is invalid; pass the token from the previous page unchanged",
        )
    })?;

    // One user's databases are all in one slot, where the user's name serves as a prefix.
    if !user.is_empty() {
        if !request.user_prefix.is_empty() {
            return Err(Failure::invalid_field(
                "user",
                "must not be set together with user_prefix",
            ));
        }
        request.user_prefix = user.clone();
        if is_first_page {
            remaining = vec![whole_range(SlotRange::of_user(&user))];
        }
    }

    let databases = list_page(path, principal, &request, &user, &mut remaining, deadline).await?;
    // Without any range left, this is encoded as the empty token.
    let position = SqlListPosition { ranges: remaining };
    Ok(SqlListResponse {
        databases,
        next_page_token: position.encode_to_vec().into(),
    })
}

/// Lists the ranges in `remaining`, from the last one, until the page is full. Leaves there
/// what it has not listed. Unless `user` is empty, returns only that user's databases.
async fn list_page(
    path: &RequestPath,
    principal: Principal<'_>,
    request: &SqlListRequest,
    user: &Bytes,
    remaining: &mut Vec<SqlListRange>,
    deadline: Instant,
) -> Result<Vec<SqlDatabaseInfo>, Failure> {
    let page_size = page_size_of(path, request);
    let mut databases = Vec::new();
    while databases.len() < page_size
        && let Some(SqlListRange {
            slots: Some(mut slots),
            after,
        }) = remaining.pop()
    {
        // If the range reaches beyond its first shard, that part is listed afterwards.
        let map = path.router.shard_map()?;
        let (shard_id, shard_slots) = map.find(slots.first);
        if shard_slots.last < slots.last {
            let beyond_shard = SlotRange {
                first: shard_slots.last + 1,
                last: slots.last,
            };
            remaining.push(SqlListRange {
                slots: Some(beyond_shard),
                after: after.clone(),
            });
            slots.last = shard_slots.last;
        }

        let list = SqlShardList {
            request: Some(request.clone()),
            after: after.clone(),
            count_max: (page_size - databases.len()) as u32,
            user: user.clone(),
            slots: Some(slots),
        };
        let query = Query::new(principal, query::Kind::SqlList(list), request.consistency);
        let answer = path
            .router
            .query(shard_id, &query, deadline, MAY_FORWARD)
            .await;

        match answer {
            Ok(routed) => {
                let mut page = SqlShardListResult::try_from(routed.value.kind)?;
                // The prefix also matches users with longer names.
                if !user.is_empty() {
                    page.databases.retain(|info| belongs_to(info, user));
                }
                databases.extend(page.databases);
                if page.next_after.is_some() {
                    remaining.push(SqlListRange {
                        slots: Some(slots),
                        after: page.next_after,
                    });
                }
            }
            // The shard was split. The next round divides the range by the newer map.
            Err(failure) if path.router.has_newer_map(&map, &failure) => {
                remaining.push(SqlListRange {
                    slots: Some(slots),
                    after,
                });
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(databases)
}

/// Returns how many databases a page may have. A request for 0 gets the maximum.
fn page_size_of(path: &RequestPath, request: &SqlListRequest) -> usize {
    let size_max = path.cluster.sql_limits().list_databases;
    match request.page_size {
        0 => size_max,
        size => (size as usize).min(size_max),
    }
}

/// Returns what is left to list, with the next range last; `None` if the token is invalid.
fn ranges_of(token: Bytes) -> Option<Vec<SqlListRange>> {
    if token.is_empty() {
        return Some(vec![whole_range(SlotRange::ALL)]);
    }
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }

    let ranges = SqlListPosition::decode(token).ok()?.ranges;
    if ranges.is_empty() || ranges.len() > TOKEN_RANGES_MAX {
        return None;
    }
    for range in &ranges {
        if !SlotRange::ALL.covers(range.slots?) {
            return None;
        }
    }
    Some(ranges)
}

/// Returns the range that begins with the first database in these slots.
fn whole_range(slots: SlotRange) -> SqlListRange {
    SqlListRange {
        slots: Some(slots),
        after: None,
    }
}

fn belongs_to(info: &SqlDatabaseInfo, user: &Bytes) -> bool {
    info.database
        .as_ref()
        .is_some_and(|database| database.user == *user)
}
