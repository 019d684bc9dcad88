//! Who waits for whom.
#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;

use super::charges::CostKind;
use super::*;

#[tokio::test]
async fn a_user_in_debt_does_not_hold_up_the_callers_other_users() {
    let shares = Arc::new(Shares::new(true, 100));
    let policy = Policy::default();
    let shop = Caller::account("shop");
    let now = Instant::now();
    let of = |user| Claim::of_caller(&shop, user);
    let _other = shares.enter_now(of(b"other"), &policy).unwrap();
    shares.charge(of(b"ada"), Duration::from_secs(100), CostKind::Cpu, now);
    {
        // An earlier request waits in the caller's queue, so all later ones go there.
        let ids = shares.ids(of(b"ada"));
        let mut ledgers = shares.ledgers.lock(ids);
        ledgers[CALLERS]
            .tenant(ids[CALLERS].unwrap(), b"", now)
            .waiting = 1;
    }
    let mut waiting = Box::pin(shares.enter(of(b"ada"), &policy, now + Duration::from_secs(60)));
    assert!((&mut waiting).now_or_never().is_none());
    shares
        .enter(of(b"bob"), &policy, now + Duration::from_secs(60))
        .now_or_never()
        .unwrap()
        .map(drop)
        .unwrap();
}

fn token(user: &str) -> Caller {
    Caller {
        only_user: user.to_owned().into(),
        ..Caller::account("shop")
    }
}

/// Returns shares in which ten other accounts have a request running.
fn crowded() -> Arc<Shares> {
    let shares = Arc::new(Shares::new(true, 100));
    let now = Instant::now();
    let ledgers_of = |id| shares.ledgers.lock([Some(id), None]);
    (1..=10).for_each(|id| ledgers_of(id)[CALLERS].begin(id, b"", now));
    for _ in 0..1000 {
        ledgers_of(11)[CALLERS].begin(11, b"", now);
        ledgers_of(11)[CALLERS].end(11, now);
    }
    shares
}

fn runs_slowly(shares: &Shares, user: &str) {
    shares.charge(
        Claim::of_caller(&token(user), b""),
        Duration::from_secs(10),
        CostKind::Cpu,
        Instant::now(),
    );
}

#[tokio::test]
async fn an_accounts_debt_is_paid_by_the_user_who_caused_it() {
    let shares = crowded();
    let policy = Policy::default();
    let ada = token("ada");
    let bob = token("bob");
    runs_slowly(&shares, "ada");
    let enter = |caller| {
        shares.enter(
            Claim::of_caller(caller, b""),
            &policy,
            Instant::now() + Duration::from_secs(600),
        )
    };
    let mut waiting = Box::pin(enter(&ada));
    assert!((&mut waiting).now_or_never().is_none());
    assert!(enter(&bob).now_or_never().unwrap().is_ok());
    assert!(
        shares.has_room(&bob)
            && !shares.has_room(&ada)
            && !shares.has_room(&Caller::account("shop"))
    );
}

#[tokio::test]
async fn many_users_give_an_account_no_larger_share() {
    let shares = crowded();
    (0..10).for_each(|user| runs_slowly(&shares, &format!("user{user}")));
    assert!(!shares.has_room(&token("fresh")));
}

#[tokio::test]
async fn one_user_does_not_take_the_last_places_of_its_account() {
    let shares = crowded();
    let policy = Policy::default();
    let enter = |user: &str| {
        shares
            .enter_now(Claim::of_caller(&token(user), b""), &policy)
            .unwrap()
    };
    let _ada: Vec<_> = (0..20).map(|_| enter("ada")).collect();
    assert!(!shares.has_room(&token("ada")) && shares.has_room(&token("bob")));
    let others: Vec<_> = (0..8).map(|user| enter(&format!("user{user}"))).collect();
    assert!(
        !shares.has_room(&token("bob")),
        "the spare permits are bounded"
    );
    drop(others);
    assert!(shares.has_room(&token("bob")));
}

#[tokio::test]
async fn a_stream_gets_its_turn_before_later_requests_and_cannot_keep_it() {
    let shares = crowded();
    let policy = Policy::default();
    let shop = Caller::account("shop");
    let claim = Claim::of_caller(&shop, b"");
    let running = shares.enter_now(claim, &policy).unwrap();

    let turn = shares.queue_for_turn(&shop);
    while shares.waiting(&shop) == 0 {
        tokio::task::yield_now().await;
    }
    drop(running);
    let mut later =
        Box::pin(shares.enter(claim, &policy, Instant::now() + Duration::from_secs(600)));
    assert!((&mut later).now_or_never().is_none());

    let _never_used = turn.await;
    assert!(later.await.is_ok());
}

#[tokio::test]
async fn a_users_locked_ledger_holds_up_few_other_users() {
    let shares = Arc::new(Shares::new(true, 100));
    let policy = Policy::default();
    let anonymous = Caller::default();
    let ada = shares.ids(Claim::of_caller(&anonymous, b"ada"));
    let _held = shares.ledgers.lock(ada);

    let mut held_up = 0;
    for number in 0..1000 {
        let user = format!("user{number}");
        let claim = Claim::of_caller(&anonymous, user.as_bytes());
        let partition = shares.ids(claim)[USERS].unwrap() as usize % ledger::PARTITIONS;
        if shares.ledgers.of_kind(USERS)[partition].is_locked() {
            held_up += 1;
        } else {
            shares.enter_now(claim, &policy).map(drop).unwrap();
        }
    }
    assert!(held_up < 100, "{held_up} of 1,000 users share ada's ledger");
}

#[tokio::test]
async fn a_slow_request_pays_for_the_lighter_users_of_all_ledgers() {
    let shares = Arc::new(Shares::new(true, 100));
    let policy = Policy::default();
    let anonymous = Caller::default();
    let _others: Vec<Running> = (0..10)
        .map(|number| {
            let user = format!("user{number}");
            let claim = Claim::of_caller(&anonymous, user.as_bytes());
            shares.enter_now(claim, &policy).unwrap()
        })
        .collect();

    let ada = Claim::of_caller(&anonymous, b"ada");
    let began = Instant::now();
    shares.charge(ada, Duration::from_secs(10), CostKind::Cpu, began);

    // Ten seconds for each of ten users, less the credit of two seconds.
    let ids = shares.ids(ada);
    let debt = longest_debt(&shares.ledgers.lock(ids), ids, began).unwrap();
    assert!(debt.pause >= Duration::from_secs(98), "{:?}", debt.pause);
}
