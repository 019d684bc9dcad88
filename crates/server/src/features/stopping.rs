//! The features' work that a stopping node waits for, while its ports are still open.

use tokio::time::Instant;

use super::Features;
use crate::lifecycle::stop::{FINISH_BOUND, LARGE_REPLIES_BOUND, wait_until};

impl Features {
    /// Lets the SQL transactions that use this node send their remaining statements, each of which
    /// may come on a new connection.
    pub(super) async fn finish_sql_transactions(&self) {
        let transactions = &self.sql.open_transactions;
        transactions.refuse_new();
        if !wait_until(FINISH_BOUND, || !transactions.is_any_open(Instant::now())).await {
            tracing::info!("open SQL transactions must continue through other nodes");
        }
    }

    /// Lets other nodes fetch the large Redis replies that this one holds.
    pub(super) async fn finish_large_replies(&self, hand_over_began: Instant) {
        let reader = self.redis.reply_reader();
        if !reader.has_open_replies() {
            return;
        }

        tracing::info!("stopping: waiting until large Redis replies are read");
        let time_left = LARGE_REPLIES_BOUND.saturating_sub(hand_over_began.elapsed());
        if !wait_until(time_left, || !reader.has_open_replies()).await {
            tracing::warn!(
                "the shutdown cut off large Redis replies that clients were still reading"
            );
        }
    }
}
