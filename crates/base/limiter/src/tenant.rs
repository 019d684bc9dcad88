//! Says for whom a permit counts.

use std::hash::{BuildHasher as _, Hash};
use std::num::NonZeroU64;
use std::sync::LazyLock;

use cirrus_proto::Principal;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use hashbrown::DefaultHashBuilder;

/// The hash of an account's or a user's name. It is seeded randomly, so that nobody can choose a
/// name that counts for somebody else.
pub(crate) type Id = NonZeroU64;

/// The account in which all subjects of JWTs count as users.
const JWT_SUBJECTS: u64 = u64::MAX;

/// The account and the user for whom a permit counts. It is valid only in this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tenant {
    pub(crate) account: Option<Id>,
    pub(crate) user: Option<Id>,
}

impl Tenant {
    /// Nobody in particular, as in a cluster without accounts. Only the limiter's capacity applies.
    pub const NONE: Tenant = Tenant {
        account: None,
        user: None,
    };
    /// All who use open methods without logging in. Together they have the share of one account.
    pub const UNAUTHENTICATED: Tenant = Tenant {
        account: Some(Id::MIN),
        user: None,
    };

    /// Returns the caller's account, and its user if the token reaches only one. Deriving more
    /// tokens gains no further share.
    #[inline]
    pub fn of_caller(caller: &Caller) -> Tenant {
        let Some(account) = caller.share_id() else {
            return Tenant::NONE;
        };

        // Anybody may be able to sign up, and two accounts can take all but the reserve.
        if caller.kind() == CallerKind::Jwt {
            return Tenant::from_ids(JWT_SUBJECTS, account);
        }

        // The account is part of the id, so that users of the same name in other accounts differ.
        let user = if caller.only_user.is_empty() {
            None
        } else {
            Some(id_of((account, &caller.only_user)))
        };
        Tenant {
            account: Id::new(account),
            user,
        }
    }

    /// Returns the user whose data is worked on, whoever asks. The empty name gives
    /// [`Tenant::NONE`].
    #[inline]
    pub fn of_user(name: &[u8]) -> Tenant {
        if name.is_empty() {
            return Tenant::NONE;
        }
        Tenant {
            account: None,
            user: Some(id_of(name)),
        }
    }

    /// Returns the principal's account, with the [payer](Principal::payer) for work on the data of
    /// `user`. Anonymous callers and the cluster itself count as one account.
    pub fn of_principal_for_user(principal: Principal<'_>, user: &[u8]) -> Tenant {
        let share_id = match principal {
            Principal::Client(caller) => caller.share_id(),
            Principal::Cluster => None,
        };
        let account = match share_id {
            Some(share_id) => Id::new(share_id),
            None => Tenant::UNAUTHENTICATED.account,
        };
        Tenant {
            account,
            ..Tenant::of_user(principal.payer(user))
        }
    }

    /// Restores a tenant from its [`Tenant::account_id`] and its [`Tenant::user_id`].
    #[inline]
    pub fn from_ids(account_id: u64, user_id: u64) -> Tenant {
        Tenant {
            account: Id::new(account_id),
            user: Id::new(user_id),
        }
    }

    /// Returns 0 if there is no account.
    #[inline]
    pub fn account_id(self) -> u64 {
        self.account.map_or(0, Id::get)
    }

    /// Returns 0 if there is no user.
    #[inline]
    pub fn user_id(self) -> u64 {
        self.user.map_or(0, Id::get)
    }

    /// Returns the user's id, or else the account's, or else 0.
    #[inline]
    pub fn id(self) -> u64 {
        self.user.or(self.account).map_or(0, Id::get)
    }
}

/// Hashes a name. 0 stands for no id, so that hash is replaced.
#[inline]
fn id_of(name: impl Hash) -> Id {
    static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
    Id::new(HASHER.hash_one(name)).unwrap_or(Id::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_of_jwts_are_users_of_one_account() {
        let [ada, eve] = ["ada", "eve"].map(|name| {
            Tenant::of_caller(&Caller {
                kind: CallerKind::Jwt.into(),
                name: name.into(),
                ..Caller::default()
            })
        });
        assert_eq!(ada.account, eve.account);
        assert_ne!(ada.user, eve.user);
    }
}
