//! Checks the commands that other nodes send, since some may only come from a shard's own leader.

use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;

use crate::membership::registrar::{Registrar, parse_node};
use crate::placement::layout_editor::LayoutEditor;

/// Decides which commands another node may send to a shard that this node leads.
pub struct ForwardedCommands {
    registrar: Arc<Registrar>,
    editor: Arc<LayoutEditor>,
}

impl ForwardedCommands {
    /// Creates the check that forwarded commands must pass.
    pub fn new(registrar: &Arc<Registrar>, editor: &Arc<LayoutEditor>) -> Arc<Self> {
        Arc::new(ForwardedCommands {
            registrar: registrar.clone(),
            editor: editor.clone(),
        })
    }

    /// Checks that another node may send this command. Some commands are only for the catalog, some
    /// only for data shards, and some may only be proposed by the shard's own leader.
    ///
    /// # Errors
    /// INVALID_FIELD; NODE_CONFLICT for a registration that is not true.
    pub async fn check_forwarded(&self, shard_id: u32, command: &Command) -> Result<(), Failure> {
        let properties = cirrus_kv::describe(command).properties();
        if properties.is_leaders_own {
            return Err(Failure::invalid_internal_field(
                "command",
                "is internal to a shard's leader, and cannot be forwarded by another node",
            ));
        }

        if let Some(Kind::RegisterNode(request)) = &command.kind {
            let joining = parse_node(request.node.clone())?;
            self.registrar.check_registration(&joining).await?;
        }
        if let Some(Kind::ChangeLayout(change)) = &command.kind {
            self.editor.check_forwarded_change(change)?;
        }

        if !properties.shards.include(shard_id) {
            let problem =
                format!("is {shard_id}, but that shard does not accept this kind of command");
            return Err(Failure::invalid_internal_field("shard_id", problem));
        }
        Ok(())
    }
}
