//! Who waits for whom.
#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;

use super::*;

#[tokio::test]
async fn a_user_in_debt_does_not_hold_up_the_callers_other_users() {
    let shares = Arc::new(Shares::new(true, 100));
    let policy = Policy::default();
    let shop = Caller::account("shop");
    let now = Instant::now();
    let of = |user| Claim::of_caller(&shop, user);
    let [Some(caller), Some(ada)] = shares.ids(of(b"ada")) else {
        unreachable!()
    };
    {
        let mut ledgers = shares.ledgers.lock();
        ledgers[USERS].begin(1, b"other", now);
        ledgers[USERS].charge(ada, b"ada", Duration::from_secs(100), now, now);
        // An earlier request waits in the caller's queue, so all later ones go there.
        ledgers[CALLERS].tenant(caller, b"", now).waiting = 1;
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
    let mut ledgers = shares.ledgers.lock();
    (1..=10).for_each(|id| ledgers[CALLERS].begin(id, b"", now));
    for _ in 0..1000 {
        ledgers[CALLERS].begin(11, b"", now);
        ledgers[CALLERS].end(11, now);
    }
    drop(ledgers);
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
