//! Nobody gets everything, and a newcomer gets something.
#![allow(clippy::unwrap_used)]

use cirrus_limiter::{FairCache, Limiter, Permit, Reservation, Tenant};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1::Caller;
use proptest::prelude::*;

fn user(number: usize) -> Tenant {
    Tenant::of_user(format!("user{number}").as_bytes())
}

fn account(number: usize) -> Tenant {
    Tenant::of_caller(&Caller::account(&format!("account{number}")))
}

fn user_of_shop(number: usize) -> Tenant {
    Tenant::of_caller(&Caller {
        only_user: format!("user{number}").into(),
        ..Caller::account("shop")
    })
}

fn take_all(limiter: &Limiter, tenant: Tenant) -> Vec<Permit> {
    std::iter::from_fn(|| limiter.try_acquire(tenant).ok()).collect()
}

#[test]
fn a_tenant_gets_three_quarters_and_leaves_the_reserve() {
    for tenant in [user, account] {
        let limiter = Limiter::new("scans", 64);
        let taken: Vec<_> = (0..11)
            .map(|number| take_all(&limiter, tenant(number)))
            .collect();
        assert_eq!(
            taken.iter().map(Vec::len).collect::<Vec<_>>(),
            [48, 8, 1, 1, 1, 1, 1, 1, 1, 1, 0]
        );
    }
}

#[test]
fn tiny_capacities_are_shared() {
    for (capacity, share) in [(0, 0), (1, 1), (2, 1), (4, 3)] {
        assert_eq!(
            take_all(&Limiter::new("scans", capacity), user(1)).len(),
            share
        );
    }
}

#[test]
fn greedy_users_leave_permits_for_their_accounts_other_users() {
    for (capacity, greedy) in [(4, 2), (16, 8), (256, 50)] {
        let limiter = Limiter::new("watchers", capacity);
        let taken: Vec<_> = (1..=greedy)
            .map(|number| take_all(&limiter, user_of_shop(number)))
            .collect();
        assert!(taken[0].len() <= capacity / 4);
        assert!(limiter.try_acquire(user_of_shop(0)).is_ok(), "{capacity}");
    }
}

#[test]
fn an_account_leaves_permits_for_the_others_however_many_users_it_invents() {
    let limiter = Limiter::new("scans", 100);
    let _taken: Vec<_> = (0..1000)
        .map(|number| take_all(&limiter, user_of_shop(number)))
        .collect();
    assert!(limiter.try_acquire(account(1)).is_ok());
}

#[test]
fn a_refusal_names_the_limit_and_takes_no_room() {
    let limiter = Limiter::new("scans", 2);
    let _taken = take_all(&limiter, Tenant::NONE);
    let _own = limiter.acquire_beyond_limit();

    let failure = limiter.try_acquire(Tenant::NONE).err().unwrap();
    assert_eq!(failure.reason, Reason::TooManyRequests);
    assert_eq!(failure.metadata["limit"], "2");
    assert_eq!(failure.metadata["actual"], "4");
    assert_eq!(limiter.in_use(), 3);
}

#[test]
fn a_heavy_permit_uses_up_only_its_own_share() {
    let limiter = Limiter::new("KiB", 1000);
    let _heavy = limiter.try_acquire_many(user_of_shop(1), 300).unwrap();
    assert_eq!(
        limiter.try_acquire(user_of_shop(1)).err().unwrap().reason,
        Reason::ShareExceeded
    );
    assert!(limiter.try_acquire_many(user_of_shop(2), 300).is_ok());
}

#[test]
fn only_one_of_a_users_permits_grows_beyond_its_share() {
    let limiter = Limiter::new("bytes", 1000);
    let mut first = limiter.try_acquire(user_of_shop(1)).unwrap();
    let mut second = limiter.try_acquire(user_of_shop(1)).unwrap();

    first.try_resize(300).unwrap();
    first.try_resize(400).unwrap();
    assert!(first.try_resize(990).is_err(), "the reserve stays");
    assert!(second.try_resize(2).is_err());
    assert_eq!(limiter.in_use(), 401);

    first.try_resize(10).unwrap();
    second.try_resize(400).unwrap();
}

#[test]
fn a_reservation_grows_up_to_the_share_and_follows_its_tenant() {
    let limiter = Limiter::new("KiB", 100);
    let mut reservation = Reservation::default();
    let refused = (1..).find(|weight| reservation.try_resize(&limiter, user(1), *weight).is_err());
    assert_eq!(refused, Some(76));

    reservation.try_resize(&limiter, user(2), 75).unwrap();
    assert!(limiter.try_acquire(user(1)).is_ok());
    reservation.try_resize(&limiter, user(2), 0).unwrap();
    assert_eq!(limiter.in_use(), 0);
}

#[test]
fn who_waits_for_its_client_keeps_nobody_out() {
    let limiter = Limiter::new("requests", 1);
    let _permit = limiter.try_acquire(Tenant::NONE).unwrap();
    let aside = limiter.step_aside();
    assert!(limiter.try_acquire(Tenant::NONE).is_ok());
    drop(aside);
    assert!(limiter.try_acquire(Tenant::NONE).is_err());
}

#[test]
fn tenants_who_flood_a_cache_evict_only_their_own_entries_and_abandoned_ones() {
    let mut cache = FairCache::<(), 640>::default();
    cache.insert(user(0), 0, (), 1, 0);
    for key in 1..10_000 {
        cache.insert(user(1 + key % 40), key as u64, (), 1, 0);
    }
    assert!(cache.get(0).is_some());
    assert_eq!((0..10_000).filter_map(|key| cache.get(key)).count(), 640);

    let an_hour_later_ms = 3_600_000;
    cache.insert(user(1), 10_000, (), 1, an_hour_later_ms);
    assert!(cache.get(0).is_none());
}

#[test]
fn a_cache_full_of_small_tenants_has_room_for_several_entries_of_a_newcomer() {
    let mut cache = FairCache::<(), 640>::default();
    for key in 100..1000 {
        cache.insert(user(key), key as u64, (), 1, 0);
    }
    for key in 0..10 {
        cache.insert(user(0), key, (), 1, 0);
    }
    assert!((0..10).all(|key| cache.get(key).is_some()));
}

proptest! {
    #[test]
    fn fewer_tenants_than_the_reserve_never_lock_a_newcomer_out(
        capacity in 16..400_usize,
        steps in prop::collection::vec((0..100_usize, 0..400_usize), 0..100),
    ) {
        let limiter = Limiter::new("scans", capacity);
        let share_at_first = take_all(&limiter, user(0)).len();
        let tenants = capacity / 8 - 1;
        let mut held: Vec<Vec<Permit>> = (0..tenants).map(|_| Vec::new()).collect();

        for (number, kept) in steps {
            let number = number % tenants;
            let tenant = [user, account][number % 2](number);
            held[number].extend(take_all(&limiter, tenant));
            held[number].truncate(kept);

            prop_assert!(held[number].len() <= share_at_first);
            prop_assert_eq!(limiter.in_use(), held.iter().map(Vec::len).sum::<usize>());
            prop_assert!(limiter.try_acquire(user(tenants)).is_ok());
        }

        drop(held);
        prop_assert_eq!(take_all(&limiter, user(0)).len(), share_at_first);
    }
}
