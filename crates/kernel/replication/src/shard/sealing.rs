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
    let mut sealed = Sealed::default();
    let mut last_owner = None;
    for effect in effects {
        let user = evaluator.sealed_for(command, effect);
        let sealed_effect = seal_effect(sealer, user.as_deref(), effect)?;
        sealed.effects.push(sealed_effect);

        // Consecutive effects on one user's data need only one look at the generation.
        if user != last_owner && tables::user_data(effect.table()).is_some() {
            if let Some(sealer) = sealer
                && let Some(user) = &user
                && let Some(holder) = sealer.generation_of(user)
            {
                sealed.generations.push(holder);
            }
            last_owner = user;
        }
    }

    let generations = &mut sealed.generations;
    generations.sort_unstable_by_key(|holder| holder.leaf);
    generations.dedup();
    if matches!(command.kind, Some(Kind::RemoveErased(_))) {
        // This command removes the data of an erased user, so its effects belong to the generation
        // before the erasure, not to the current one.
        for holder in generations {
            holder.generation -= 1;
        }
    }
    Ok(sealed)
}

/// Returns the effect with its value sealed for `user`, or unchanged if it stores no user's value.
fn seal_effect(
    sealer: Option<&dyn Sealer>,
    user: Option<&[u8]>,
    effect: &Effect,
) -> Result<Effect, Failure> {
    let (Some(Change::Put(plain)), Some(user)) = (&effect.change, user) else {
        return Ok(effect.clone());
    };
    // A restore loads replies as they were sealed.
    if is_sealed(plain) {
        return Ok(effect.clone());
    }

    let Some(sealer) = sealer else {
        let text = "this node has not loaded the cluster's encryption key ring yet; retry shortly";
        return Err(Failure::new(Reason::NotReady, text));
    };
    let value = sealer.seal(user, effect.table(), &effect.key, plain)?;
    Ok(effect::put(effect.table(), effect.key.clone(), value))
}
