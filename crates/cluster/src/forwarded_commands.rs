//! Checks the commands that other nodes send, since some may only come from a shard's own leader.

use std::sync::Arc;

use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::v1::Cause;
use cirrus_proto::{CATALOG_SHARD, Failure};

use crate::membership::registrar::{Registrar, greeted};
use crate::placement::layout_editor::LayoutEditor;

/// Decides which commands another node may send to a shard that this node leads.
pub struct ForwardedCommands {
    registrar: Arc<Registrar>,
    editor: Arc<LayoutEditor>,
}

impl ForwardedCommands {
    /// Creates it from the parts that it uses.
    pub fn new(registrar: &Arc<Registrar>, editor: &Arc<LayoutEditor>) -> Arc<Self> {
        Arc::new(ForwardedCommands { registrar: registrar.clone(), editor: editor.clone() })
    }

    /// Checks that another node may send this command. Some commands are only for the catalog, some only for data shards, and some may only
    /// be proposed by the shard's own leader.
    ///
    /// # Errors
    /// INVALID_FIELD; NODE_CONFLICT for a registration that is not true.
    pub async fn check_forwarded(&self, shard_id: u32, command: &Command) -> Result<(), Failure> {
        let is_catalogs = match &command.kind {
            Some(Kind::RegisterNode(request)) => {
                self.registrar.check_registration(&greeted(request.node.clone())?).await?;
                true
            }
            Some(Kind::ChangeLayout(change)) => self.editor.check_forwarded_change(change).map(|()| true)?,
            Some(Kind::RequireCatalog(_) | Kind::Load(_)) => return Ok(()),
            Some(
                Kind::CreateCluster(_)
                | Kind::SweepExpired(_)
                | Kind::SplitShard(_)
                | Kind::SweepLeftovers(_)
                | Kind::SweepPages(_)
                | Kind::NoteArchive(_),
            ) => {
                return Err(Failure::invalid_field("command", "is proposed by a shard's own leader only"));
            }
            Some(Kind::ReplaceRecord(_) | Kind::ChangeBackups(_)) => true,
            _ => cirrus_engine::cause(command) == Cause::Definition,
        };
        match is_catalogs == (shard_id == CATALOG_SHARD) {
            true => Ok(()),
            false => Err(Failure::invalid_field("shard_id", format!("shard {shard_id} takes no such command"))),
        }
    }
}
