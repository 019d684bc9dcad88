//! What must be true of the books at any time, whatever has been restored.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};

use super::books::{Account, Books, LastBooking, Statement};
use super::payments::Route;

/// What `savings.lua` puts into each pocket.
const OPENING_BALANCE: i64 = 1_000;
/// What it puts into the collection of a new customer.
const BLANK_RECEIPTS: [&str; 3] = ["blank"; 3];

/// How often the books show each step of one payment.
#[derive(Debug, Default)]
struct Steps {
    debits: usize,
    waiting: usize,
    credits: usize,
}

/// Checks that each customer has a state that existed, and that these states fit together.
pub(super) fn audit(books: &Books) -> Result<()> {
    for (customer, statement) in &books.statements {
        check_has_existed(statement)
            .with_context(|| format!("{customer} has a state that never existed"))?;
    }

    // The total alone could hide two errors that cancel each other out. If it is wrong, the first
    // payment that is wrong helps to find the cause.
    match (check_total(books), check_payments(books)) {
        (Err(of_total), Err(of_payment)) => bail!("{of_total}: {of_payment}"),
        (of_total, of_payments) => of_total.and(of_payments)?,
    }
    check_order_of_messages(books)
}

/// Checks that a customer has exactly the bookings that have led to the last one, and the balances
/// that follow from them. That is the state which the last booking has left behind.
fn check_has_existed(statement: &Statement) -> Result<()> {
    let mut last = LastBooking::default();
    for booking in statement.journal() {
        ensure!(
            booking.position == last.position + 1 && booking.previous_id == last.id,
            "{booking:?} follows {last:?}"
        );
        last = LastBooking {
            position: booking.position,
            id: booking.id.clone(),
        };
    }
    ensure!(
        last == statement.last,
        "the bookings end with {last:?}, and not with {:?}",
        statement.last
    );

    check_receipts(statement)?;
    check_balance(&statement.keys).context("in the keys")?;
    check_balance(&statement.database).context("in the database")
}

fn check_receipts(statement: &Statement) -> Result<()> {
    let mut expected = BLANK_RECEIPTS.to_vec();
    for booking in statement.journal() {
        expected.push(&booking.id);
    }
    ensure!(
        statement.receipts == expected,
        "the collection has the receipts {:?} instead of {expected:?}",
        statement.receipts
    );
    Ok(())
}

fn check_balance(account: &Account) -> Result<()> {
    let booked: i64 = account.bookings.iter().map(|booking| booking.amount).sum();
    let expected = OPENING_BALANCE + booked;
    ensure!(
        account.balance == expected,
        "the balance is {}, but the bookings give {expected}",
        account.balance
    );
    Ok(())
}

/// Checks that the pockets, the timers and the messages hold all the money that the bank began
/// with. Only the gifts of the bad version add to it, as long as they are not undone.
fn check_total(books: &Books) -> Result<()> {
    let mut total: i64 = books.waiting.iter().map(|payment| payment.amount).sum();
    let mut expected: i64 = books.gifts().map(|gift| gift.amount).sum();
    for statement in books.statements.values() {
        total += statement.keys.balance + statement.database.balance;
        expected += 2 * OPENING_BALANCE;
    }
    ensure!(
        total == expected,
        "the total is {total} instead of {expected}"
    );
    Ok(())
}

/// Checks that the money of each payment has left its payer once, and is in exactly one place.
fn check_payments(books: &Books) -> Result<()> {
    let mut steps_by_number: BTreeMap<usize, Steps> = BTreeMap::new();
    let mut payments = BTreeMap::new();
    for booking in books.bookings() {
        payments.insert(booking.payment.number, &booking.payment);
        let steps = steps_by_number.entry(booking.payment.number).or_default();
        if booking.amount < 0 {
            steps.debits += 1;
        } else {
            steps.credits += 1;
        }
    }
    for payment in &books.waiting {
        payments.insert(payment.number, payment);
        steps_by_number.entry(payment.number).or_default().waiting += 1;
    }

    for (number, steps) in steps_by_number {
        let payment = payments[&number];
        let expected_debits = usize::from(payment.route != Route::Gift);
        ensure!(
            steps.debits == expected_debits && steps.waiting + steps.credits == 1,
            "{payment:?} has {steps:?}"
        );
    }
    Ok(())
}

/// Checks that each customer has received the messages of each other one in their order.
fn check_order_of_messages(books: &Books) -> Result<()> {
    for (payer, of_payer) in &books.statements {
        for (payee, of_payee) in &books.statements {
            let sent = messages_between(payer, payee, of_payer);
            let received = messages_between(payer, payee, of_payee);
            ensure!(
                sent.starts_with(&received),
                "{payer} has sent the payments {sent:?}, but {payee} has received {received:?}"
            );
        }
    }
    Ok(())
}

/// Returns the numbers of the payments by message from one customer to another, in the order in
/// which the statement of one of the two has them.
fn messages_between(payer: &str, payee: &str, statement: &Statement) -> Vec<usize> {
    let mut numbers = Vec::new();
    for booking in statement.journal() {
        let payment = &booking.payment;
        if payment.route == Route::Message && payment.payer == payer && payment.payee == payee {
            numbers.push(payment.number);
        }
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::super::books::Booking;
    use super::super::payments::{Payment, Pocket};
    use super::*;

    fn payment(number: usize, route: Route) -> Payment {
        Payment {
            number,
            payer: "ada".to_owned(),
            payee: "bob".to_owned(),
            amount: 30,
            route,
            pocket: Pocket::Database,
            delay_ms: 0,
        }
    }

    /// Returns the state of a customer who has booked this amount for each of the payments.
    fn statement(payments: &[&Payment], amount: i64) -> Statement {
        let opened = Account {
            balance: OPENING_BALANCE,
            bookings: Vec::new(),
        };
        let mut statement = Statement {
            last: LastBooking::default(),
            keys: opened.clone(),
            database: opened,
            receipts: BLANK_RECEIPTS.map(String::from).to_vec(),
        };
        for payment in payments {
            let previous = statement.last;
            statement.last = LastBooking {
                position: previous.position + 1,
                id: format!("id-{}", payment.number),
            };
            statement.receipts.push(statement.last.id.clone());
            statement.database.balance += amount;
            statement.database.bookings.push(Booking {
                position: statement.last.position,
                id: statement.last.id.clone(),
                previous_id: previous.id,
                at_ms: 0,
                payment: (*payment).clone(),
                amount,
            });
        }
        statement
    }

    fn books(paid: &[&Payment], waiting: &[&Payment], received: &[&Payment]) -> Books {
        Books {
            statements: BTreeMap::from([
                ("ada".to_owned(), statement(paid, -30)),
                ("bob".to_owned(), statement(received, 30)),
            ]),
            waiting: waiting.iter().copied().cloned().collect(),
            read_at_ms: 0,
        }
    }

    #[track_caller]
    fn assert_finds(books: &Books, expected: &str) {
        let finding = format!("{:#}", audit(books).unwrap_err());
        assert!(finding.contains(expected), "{finding}");
    }

    #[test]
    fn the_audit_finds_money_that_is_lost_or_exists_twice() {
        let one = &payment(1, Route::Timer);
        let other = &payment(2, Route::Timer);
        let gift = &payment(3, Route::Gift);
        audit(&books(&[one, other], &[one], &[other, gift])).unwrap();

        assert_finds(&books(&[one], &[], &[]), "3970 instead of 4000");
        assert_finds(&books(&[], &[one], &[]), "4030 instead of 4000");
        assert_finds(&books(&[one], &[one], &[one]), "4030 instead of 4000");
        assert_finds(&books(&[one], &[], &[other]), "credits: 0");
        assert_finds(&books(&[], &[gift], &[gift]), "waiting: 1, credits: 1");
    }

    #[test]
    fn the_audit_finds_a_message_that_has_overtaken_another() {
        let first = &payment(1, Route::Message);
        let second = &payment(2, Route::Message);
        audit(&books(&[first, second], &[second], &[first])).unwrap();

        let overtaken = books(&[first, second], &[first], &[second]);
        assert_finds(&overtaken, "bob has received [2]");
    }

    #[test]
    fn the_audit_finds_a_state_that_never_existed() {
        let first = &payment(1, Route::Direct);
        let second = &payment(2, Route::Direct);
        let damages: [fn(&mut Statement); 6] = [
            |statement| drop(statement.receipts.remove(0)),
            |statement| statement.receipts.push("undone".to_owned()),
            |statement| drop(statement.database.bookings.remove(0)),
            |statement| drop(statement.database.bookings.pop()),
            |statement| statement.database.bookings[0].id = "undone".to_owned(),
            |statement| statement.keys.balance += 1,
        ];
        for damage in damages {
            let mut books = books(&[first, second], &[], &[first, second]);
            damage(books.statements.get_mut("bob").unwrap());
            assert_finds(&books, "bob has a state that never existed");
        }
    }
}
