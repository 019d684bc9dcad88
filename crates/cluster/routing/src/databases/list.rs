//! Lists the databases of all shards, page by page. A page token names slots and not shards, so it
//! stays valid across splits.

use bytes::Bytes;
use cirrus_proto::internal::v1::{
    Query, SqlListPosition, SqlListRange, SqlShardList, query, query_result,
};
use cirrus_proto::v1::{SlotRange, SqlDatabaseInfo, SqlListRequest, SqlListResponse};
use cirrus_proto::{Failure, Principal};
use prost::Message as _;
use tokio::time::Instant;

use super::Databases;
use crate::router::unexpected;

/// A range can be halved 14 times, and each time leaves one more range in the token. Each of them
/// names a database.
const TOKEN_RANGES_MAX: usize = 16;
const TOKEN_BYTES_MAX: usize = 64 * 1024;

impl Databases {
    /// Returns one page of the list of all databases, ordered by the slots of their shards.
    ///
    /// # Errors
    /// INVALID_FIELD for an invalid page token, and those of
    /// [`Router::query`](crate::Router::query).
    pub async fn list_databases(
        &self,
        principal: Principal<'_>,
        mut request: SqlListRequest,
        deadline: Instant,
    ) -> Result<SqlListResponse, Failure> {
        let user = std::mem::take(&mut request.user);
        let is_first_page = request.page_token.is_empty();
        let mut left = ranges_of(
            std::mem::take(&mut request.page_token),
            self.cluster.require_info()?.first_shard_count,
        )
        .ok_or_else(|| Failure::invalid_field("page_token", "is not one that a page gave"))?;
        if !user.is_empty() {
            if !request.user_prefix.is_empty() {
                return Err(Failure::invalid_field(
                    "user",
                    "must not be set together with user_prefix",
                ));
            }
            request.user_prefix = user.clone();
            if is_first_page {
                left = vec![SqlListRange {
                    slots: Some(SlotRange::of_user(&user)),
                    after: None,
                }];
            }
        }
        let is_wanted = |info: &SqlDatabaseInfo| {
            user.is_empty() || info.database.as_ref().is_some_and(|name| name.user == user)
        };
        let most = self.cluster.sql_limits().list_databases;
        let wanted = match request.page_size {
            0 => most,
            size => (size as usize).min(most),
        };
        let mut databases = Vec::new();
        while databases.len() < wanted
            && let Some(SqlListRange {
                slots: Some(range),
                after,
            }) = left.pop()
        {
            let map = self.router.shard_map()?;
            let (shard_id, SlotRange { last, .. }) = map.find(range.first);
            if last < range.last {
                left.push(SqlListRange {
                    slots: Some(SlotRange {
                        first: last + 1,
                        ..range
                    }),
                    after: after.clone(),
                });
            }
            let slots = Some(SlotRange {
                last: last.min(range.last),
                ..range
            });
            let count_max = (wanted - databases.len()) as u32;
            let list = SqlShardList {
                request: Some(request.clone()),
                after: after.clone(),
                count_max,
                slots,
            };
            let query = Query::new(principal, query::Kind::SqlList(list), request.consistency);
            match self
                .router
                .query(shard_id, &query, deadline, true)
                .await
                .map(|routed| routed.value.kind)
            {
                Ok(Some(query_result::Kind::SqlList(page))) => {
                    databases.extend(page.databases.into_iter().filter(is_wanted));
                    left.extend(page.next_after.map(|after| SqlListRange {
                        slots,
                        after: Some(after),
                    }));
                }
                Ok(other) => return Err(unexpected(other)),
                Err(failure) if self.router.has_newer_map(&map, &failure) => {
                    left.push(SqlListRange { slots, after })
                }
                Err(failure) => return Err(failure),
            }
        }
        let next_page_token = match left.last().cloned() {
            Some(SqlListRange {
                slots: Some(slots),
                after,
            }) => SqlListPosition {
                shard_id: self.router.shard_map()?.find(slots.first).0,
                after,
                ranges: left,
            }
            .encode_to_vec()
            .into(),
            _ => Bytes::new(),
        };
        Ok(SqlListResponse {
            databases,
            next_page_token,
        })
    }
}

/// Returns what is left to list; `None` if the token is invalid.
fn ranges_of(token: Bytes, first_shard_count: u32) -> Option<Vec<SqlListRange>> {
    let from = |first| SqlListRange {
        slots: Some(SlotRange {
            first,
            ..SlotRange::ALL
        }),
        after: None,
    };
    let SqlListPosition {
        shard_id,
        after,
        mut ranges,
    } = match token.len() {
        0 => return Some(vec![from(0)]),
        1..=TOKEN_BYTES_MAX => SqlListPosition::decode(token).ok()?,
        _ => return None,
    };
    // A token of version 0.1 has no ranges.
    if ranges.is_empty() && (1..=first_shard_count).contains(&shard_id) {
        let slots = SlotRange::at_founding(shard_id, first_shard_count);
        ranges.extend((shard_id < first_shard_count).then(|| from(slots.last + 1)));
        ranges.push(SqlListRange {
            slots: Some(slots),
            after,
        });
    }
    let is_valid = |range: &SqlListRange| {
        range
            .slots
            .is_some_and(|slots| SlotRange::ALL.covers(slots))
    };
    ((1..=TOKEN_RANGES_MAX).contains(&ranges.len()) && ranges.iter().all(is_valid))
        .then_some(ranges)
}
