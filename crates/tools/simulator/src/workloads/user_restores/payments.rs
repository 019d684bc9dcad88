//! The customers of the bank, and the payments between them.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use cirrus_client::Client;
use cirrus_proto::v1::{CallRequest, RequestId};
use cirrus_tests::node_client::call_request;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::progress::Progress;
use crate::time::true_ms;

/// The numbers of all customers. They are enough to have some in most shards.
pub(super) const CUSTOMERS: Range<usize> = 0..7;
/// The customers whom the operator restores.
pub(super) const TRADERS: Range<usize> = 0..5;
/// These only pay each other, so no restore may ever touch them.
pub(super) const BYSTANDERS: Range<usize> = 5..7;

/// How long a timer or a message waits at most. Many outlast several restores.
const DELAY_MS_MAX: u64 = 4_000;
/// The longest pause between two requests of a teller.
const PAUSE_MS_MAX: u64 = 300;

pub(super) fn name_of(customer: usize) -> String {
    format!("saver-{customer}")
}

/// Returns the id of the request for a payment, if [`Payment::has_known_request_id`].
pub(super) fn request_id_of(payment_number: usize) -> RequestId {
    RequestId {
        client_id: format!("payment-{payment_number}").into(),
        sequence: 1,
        ..Default::default()
    }
}

/// How money gets from the payer to the payee.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Route {
    /// One transaction changes both.
    Direct,
    /// The handler of a timer pays the payee.
    Timer,
    /// The handler of a message does.
    Message,
    /// The handler of a timer sends that message.
    TimerAndMessage,
    /// The bad version sends a message, and takes the money from nobody.
    Gift,
}

/// Where a customer keeps money.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pocket {
    Keys,
    Database,
}

/// The argument of the procedures in `savings.lua` and `promotion.lua`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Payment {
    /// Its position among all payments of the run.
    pub(super) number: usize,
    pub(super) payer: String,
    pub(super) payee: String,
    pub(super) amount: i64,
    pub(super) route: Route,
    pub(super) pocket: Pocket,
    pub(super) delay_ms: u64,
}

impl Payment {
    fn draw(number: usize) -> Payment {
        let is_between_bystanders = rand::random_ratio(1, 8);
        let group = if is_between_bystanders {
            BYSTANDERS
        } else {
            TRADERS
        };
        let payer = rand::random_range(group.clone());
        let others = group.filter(|customer| *customer != payer);
        let payee = others.choose(&mut rand::rng()).unwrap_or(payer);

        let route = match rand::random_range(0..16) {
            0 if !is_between_bystanders => Route::Gift,
            0..=6 => Route::Direct,
            7..=10 => Route::Timer,
            11..=13 => Route::Message,
            _ => Route::TimerAndMessage,
        };
        let pocket = if rand::random_ratio(1, 3) {
            Pocket::Keys
        } else {
            Pocket::Database
        };
        let delay_ms_max = if rand::random() { 300 } else { DELAY_MS_MAX };

        Payment {
            number,
            payer: name_of(payer),
            payee: name_of(payee),
            amount: rand::random_range(1..=99),
            route,
            pocket,
            delay_ms: rand::random_range(0..=delay_ms_max),
        }
    }

    /// Whether the teller chooses the request's id. Mostly the client does, since it can correct
    /// the time in its ids after a shard's clock has jumped.
    pub(super) fn has_known_request_id(&self) -> bool {
        self.number.is_multiple_of(3)
    }

    /// Returns the call of a procedure with this payment.
    fn request(&self, procedure: &str) -> Result<CallRequest> {
        let text = serde_json::to_string(self)?;
        Ok(CallRequest {
            typed_result: true,
            ..call_request(procedure, &self.key(), &[&text])
        })
    }

    /// Returns the key of the call that makes the payment.
    fn key(&self) -> String {
        // Such a transaction may commit in a shard in which it changes no user.
        let is_made_by_clerk = self.route == Route::Direct && self.number.is_multiple_of(4);
        if is_made_by_clerk {
            return format!("clerk-{}", self.number);
        }
        format!("{{{}}}.payment.{}", self.payer, self.number)
    }
}

/// Makes random payments, and remembers all that were ever asked for.
pub(super) struct Tellers {
    client: Client,
    payments: RefCell<Vec<Payment>>,
}

impl Tellers {
    pub(super) fn new(client: Client) -> Tellers {
        Tellers {
            client,
            payments: RefCell::default(),
        }
    }

    /// Returns the payment with a number, which may or may not have happened.
    pub(super) fn payment(&self, number: usize) -> Option<Payment> {
        self.payments.borrow().get(number).cloned()
    }

    /// Lets two tellers work at the same time. Returns when their last requests have ended.
    pub(super) async fn work_for(&self, duration: Duration, progress: &Progress) -> Result<()> {
        let ends = Instant::now() + duration;
        let work = async || -> Result<()> {
            while Instant::now() < ends {
                self.serve_customer().await?;
                progress.operations.fetch_add(1, Ordering::Relaxed);

                let pause = Duration::from_millis(rand::random_range(0..=PAUSE_MS_MAX));
                tokio::time::sleep(pause).await;
            }
            Ok(())
        };
        tokio::try_join!(work(), work())?;
        Ok(())
    }

    /// Makes a payment, or sometimes tries to cancel a recent one.
    async fn serve_customer(&self) -> Result<()> {
        if rand::random_ratio(1, 10)
            && let Some(payment) = self.recent_payment_by_timer()
        {
            self.send(payment.request("savings.cancel")?).await;
            return Ok(());
        }

        let payment = Payment::draw(self.payments.borrow().len());
        self.payments.borrow_mut().push(payment.clone());
        let procedure = match payment.route {
            Route::Gift => "promotion.give",
            _ => "savings.pay",
        };
        let mut request = payment.request(procedure)?;
        if payment.has_known_request_id() {
            request.request_id = Some(RequestId {
                sent_at_ms: true_ms(),
                ..request_id_of(payment.number)
            });
        }
        self.send(request).await;
        Ok(())
    }

    fn recent_payment_by_timer(&self) -> Option<Payment> {
        let payments = self.payments.borrow();
        let recent = &payments[payments.len().saturating_sub(8)..];
        let chosen = recent.choose(&mut rand::rng())?;
        let has_timer = matches!(chosen.route, Route::Timer | Route::TimerAndMessage);
        has_timer.then(|| chosen.clone())
    }

    async fn send(&self, request: CallRequest) {
        let payment = String::from_utf8_lossy(&request.args[0]);
        let description = format!("{} {payment}", request.procedure);

        // Any request may fail during a fault. The bookings say which have taken effect.
        match self.client.raw().send(request).await {
            Ok(_) => tracing::info!("{description} has succeeded"),
            Err(error) => tracing::info!("{description} has failed: {error}"),
        }
    }
}
