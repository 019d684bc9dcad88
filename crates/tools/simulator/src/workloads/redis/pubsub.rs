//! Publishes numbered messages, one at a time. From its confirmation until its connection ends, a
//! subscriber must get each acknowledged one, once and in order.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_platform::Connector;
use cirrus_redis_commands::Reply;
use cirrus_tests::redis::{RedisClient, show};
use tokio::time::{Instant, sleep, timeout};

use super::{ATTEMPT_TIMEOUT, Outcome, Site, call, connect};
use crate::progress::PATIENCE;

/// How long a subscriber hears nothing before it sends a PING.
const SILENCE_MAX: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(300);

struct Subscriber {
    command: &'static str,
    confirmation: &'static str,
    /// After this many messages, it hangs up and subscribes again.
    messages_max: usize,
}

/// One stays through the faults, and one keeps subscribing amid them.
const SUBSCRIBERS: [Subscriber; 2] = [
    Subscriber {
        command: "SUBSCRIBE news",
        confirmation: "[subscribe news 1]",
        messages_max: usize::MAX,
    },
    Subscriber {
        command: "PSUBSCRIBE n*",
        confirmation: "[psubscribe n* 1]",
        messages_max: 8,
    },
];

/// What one connection has got.
#[derive(Debug)]
struct Subscription {
    /// The first message that was published after the confirmation.
    first_due: usize,
    received: Vec<usize>,
}

struct Channel<'a> {
    connector: &'a Connector,
    site: &'a Site,
    /// By the messages' numbers.
    outcomes: RefCell<Vec<Outcome>>,
    /// The first message that was published after the faults.
    first_calm: Cell<Option<usize>>,
}

pub(super) async fn run(connector: &Connector, site: &Site) -> Result<()> {
    let channel = Channel {
        connector,
        site,
        outcomes: RefCell::default(),
        first_calm: Cell::default(),
    };
    let listening = SUBSCRIBERS.map(|subscriber| channel.listen(subscriber));
    let subscriptions = tokio::select! {
        biased;
        ended = futures::future::try_join_all(listening) => ended?,
        () = channel.keep_publishing() => bail!("a subscriber gets no message after the faults"),
    };

    for subscription in subscriptions.iter().flatten() {
        check(&channel.outcomes.borrow(), subscription)
            .with_context(|| format!("{subscription:?}"))?;
        metrics::counter!("redis_messages").increment(subscription.received.len() as u64);
    }
    Ok(())
}

impl Channel<'_> {
    fn next_number(&self) -> usize {
        self.outcomes.borrow().len()
    }

    /// Publishes during the faults, and for [`PATIENCE`] after them.
    async fn keep_publishing(&self) {
        while self.site.goes_on(1_000).await {
            self.publish().await;
        }

        self.first_calm.set(Some(self.next_number()));
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            self.publish().await;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn publish(&self) {
        let number = self.next_number();
        self.outcomes.borrow_mut().push(Outcome::Unknown);
        let command = format!("PUBLISH news {number}");
        if let Ok(reply) = call(self.connector, self.site, &command).await {
            self.outcomes.borrow_mut()[number] = Outcome::of(reply);
        }
    }

    /// Subscribes as often as it takes to get a message from after the faults. A connection that
    /// stays open without delivering therefore fails the run.
    async fn listen(&self, subscriber: Subscriber) -> Result<Vec<Subscription>> {
        let mut subscriptions = Vec::new();
        while !subscriptions
            .last()
            .is_some_and(|last| self.has_caught_up(last))
        {
            sleep(RETRY_PAUSE).await;
            // Any request may fail during a fault.
            if let Ok(Ok(client)) = timeout(ATTEMPT_TIMEOUT, self.subscribe(&subscriber)).await {
                subscriptions.push(self.receive(client, subscriber.messages_max).await?);
            }
        }
        Ok(subscriptions)
    }

    fn has_caught_up(&self, subscription: &Subscription) -> bool {
        let first_calm = self.first_calm.get();
        first_calm.is_some() && subscription.received.last().copied() >= first_calm
    }

    async fn subscribe(&self, subscriber: &Subscriber) -> Result<RedisClient> {
        let mut client = connect(self.connector, self.site).await?;
        client
            .expect(subscriber.command, subscriber.confirmation)
            .await?;
        Ok(client)
    }

    async fn receive(&self, mut client: RedisClient, messages_max: usize) -> Result<Subscription> {
        let mut subscription = Subscription {
            first_due: self.next_number(),
            received: Vec::new(),
        };
        while subscription.received.len() < messages_max
            && !self.has_caught_up(&subscription)
            && let Ok(reply) = read_or_ping(&mut client).await
        {
            if let [kind, .., number] = reply.elements()
                && show(kind).ends_with("message")
            {
                subscription.received.push(show(number).parse()?);
            }
        }
        Ok(subscription)
    }
}

/// Returns the next reply, or fails if the connection has ended. Only sending shows that the other
/// end has crashed.
async fn read_or_ping(client: &mut RedisClient) -> Result<Reply> {
    match timeout(SILENCE_MAX, client.read()).await {
        Ok(read) => read,
        Err(_) => timeout(ATTEMPT_TIMEOUT, client.call("PING")).await?,
    }
}

/// A message whose outcome is unknown may be missing, or arrive late.
fn check(outcomes: &[Outcome], subscription: &Subscription) -> Result<()> {
    for (position, number) in subscription.received.iter().enumerate() {
        let earlier = &subscription.received[..position];
        ensure!(!earlier.contains(number), "message {number} arrived twice");
        match outcomes.get(*number) {
            None => bail!("message {number} was never published"),
            Some(Outcome::Refused(error)) => bail!("message {number} arrived despite {error}"),
            Some(Outcome::Acknowledged) => {
                let is_in_order = earlier.iter().all(|other| other < number);
                ensure!(is_in_order, "message {number} was overtaken");
            }
            Some(Outcome::Unknown) => {}
        }

        let is_missing = |due: &usize| outcomes[*due].is_acknowledged() && !earlier.contains(due);
        if let Some(missing) = (subscription.first_due..*number).find(is_missing) {
            bail!("message {missing} is missing before {number}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_received(received: &[usize]) -> Result<()> {
        let outcomes = [
            Outcome::Acknowledged,
            Outcome::Acknowledged,
            Outcome::Unknown,
            Outcome::Refused("ERR".to_owned()),
            Outcome::Acknowledged,
        ];
        let subscription = Subscription {
            first_due: 1,
            received: received.to_vec(),
        };
        check(&outcomes, &subscription)
    }

    #[test]
    fn the_check_finds_lost_repeated_overtaken_and_refused_messages() {
        check_received(&[1, 4]).unwrap();
        check_received(&[0, 1, 4, 2]).unwrap();

        let finding = |received: &[usize]| check_received(received).unwrap_err().to_string();
        assert!(finding(&[4]).contains("1 is missing"));
        assert!(finding(&[1, 2, 2]).contains("twice"));
        assert!(finding(&[1, 0]).contains("overtaken"));
        assert!(finding(&[1, 3]).contains("despite"));
        assert!(finding(&[1, 4, 5]).contains("never published"));
    }
}
