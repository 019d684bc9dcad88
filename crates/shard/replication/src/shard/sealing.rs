//! Encrypts a command's effects before they enter the log.

use cirrus_kv::{effect, tables};
use cirrus_proto::cipher::{Sealer, is_sealed};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{Command, Effect, UserGeneration};
use cirrus_proto::{Failure, Reason};

use crate::shard::evaluator::Evaluator;

/// A command's effects, with users' data sealed.
#[derive(Default)]
pub(crate) struct Sealed {
    pub(crate) effects: Vec<Effect>,
    /// Whose data they change, for names that have had several holders. Keys and deletions are not
    /// sealed, so they do not show that.
    pub(crate) generations: Vec<UserGeneration>,
}

/// Seals the effects. Fails with NOT_READY if one of them needs the keys, and there is no `sealer`
/// yet.
pub(crate) fn seal(
    sealer: Option<&dyn Sealer>,
    evaluator: &dyn Evaluator,
    command: &Command,
    effects: &[Effect],
) -> Result<Sealed, Failure> {
    let waits = || {
        Failure::new(
            Reason::NotReady,
            "this node does not have the cluster's key ring yet",
        )
    };
    let mut sealed = Sealed::default();
    let mut last_owner = None;
    for effect in effects {
        let user = evaluator.sealed_for(command, effect);
        sealed.effects.push(match (&effect.change, &user) {
            // A restore loads replies as they were sealed.
            (Some(Change::Put(plain)), Some(user)) if !is_sealed(plain) => {
                let value =
                    sealer
                        .ok_or_else(waits)?
                        .seal(user, effect.table(), &effect.key, plain)?;
                effect::put(effect.table(), effect.key.clone(), value)
            }
            _ => effect.clone(),
        });
        if user != last_owner && tables::user_data(effect.table()).is_some() {
            let holder = sealer
                .zip(user.as_ref())
                .and_then(|(sealer, user)| sealer.generation_of(user));
            sealed.generations.extend(holder);
            last_owner = user;
        }
    }
    sealed
        .generations
        .sort_unstable_by_key(|holder| holder.leaf);
    sealed.generations.dedup();
    if matches!(command.kind, Some(Kind::RemoveErased(_))) {
        // These are the last changes to the former holder's data.
        sealed
            .generations
            .iter_mut()
            .for_each(|holder| holder.generation -= 1);
    }
    Ok(sealed)
}
