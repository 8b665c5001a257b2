//! The bank's workflows. Their commands are a pure function of the history.
//!
//! # Contract
//! An account receives a [`Transfer`] as the name of a signal or the id of an update. It then signals a deposit to the
//! other account, either itself or through a child that first runs an activity. Accounts do not deduplicate, so a
//! message that is lost or delivered twice changes the total.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use crate::rng::Rng;
use crate::script;

pub const OPENING_BALANCE: i64 = 1_000;
/// The signal that makes an account complete with its balance.
pub const CLOSE: &str = "close";
const DEPOSIT: &str = "deposit-";

/// A request to move money. Its text is also the workflow id of the child that carries it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transfer {
    pub number: u64,
    pub from: u64,
    pub to: u64,
    pub amount: u64,
}

/// A summary of the history of an account or of a transfer's child.
#[derive(Debug, Default)]
pub struct Books {
    /// The transfers that clients requested from this account.
    pub requested: Vec<Transfer>,
    /// The transfers that this account received.
    pub deposited: Vec<Transfer>,
    /// The transfers whose deposit this workflow has sent, or whose child it has started.
    pub sent: BTreeSet<Transfer>,
    /// Those of `sent` that are known to have ended.
    pub finished: BTreeSet<Transfer>,
    /// The result of a completed account.
    pub closing_balance: Option<i64>,
    is_closing: bool,
    is_activity_scheduled: bool,
    is_activity_completed: bool,
}

impl Transfer {
    pub fn draw(number: u64, accounts: u64, rng: &mut Rng) -> Self {
        let from = rng.below(accounts);
        Self {
            number,
            from,
            to: (from + rng.between(1..=accounts - 1)) % accounts,
            amount: rng.between(1..=100),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text
            .strip_prefix("transfer-")?
            .split('-')
            .map(|number| number.parse::<u64>().ok());
        let mut next = || numbers.next().flatten();
        Some(Self {
            number: next()?,
            from: next()?,
            to: next()?,
            amount: next()?,
        })
    }

    fn parse_deposit(text: &str) -> Option<Self> {
        Self::parse(text.strip_prefix(DEPOSIT)?)
    }

    fn deposit(&self) -> Command {
        script::signal(&account(self.to), &format!("{DEPOSIT}{self}"))
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transfer-{}-{}-{}-{}", self.number, self.from, self.to, self.amount)
    }
}

impl Books {
    pub fn of(events: &[HistoryEvent]) -> Self {
        let mut books = Self::default();
        let mut initiated = BTreeMap::new();
        for event in events {
            if let Some(message) = message_of(event) {
                books.requested.extend(Transfer::parse(message));
                books.deposited.extend(Transfer::parse_deposit(message));
                books.is_closing |= message == CLOSE;
            }
            match &event.attributes {
                Some(Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(attributes)) => {
                    initiated
                        .extend(Transfer::parse_deposit(&attributes.signal_name).map(|sent| (event.event_id, sent)));
                }
                Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(attributes)) => {
                    initiated.extend(Transfer::parse(&attributes.workflow_id).map(|sent| (event.event_id, sent)));
                }
                Some(Attributes::ExternalWorkflowExecutionSignaledEventAttributes(attributes)) => {
                    books
                        .finished
                        .extend(initiated.get(&attributes.initiated_event_id).copied());
                }
                Some(Attributes::ChildWorkflowExecutionCompletedEventAttributes(attributes)) => {
                    books
                        .finished
                        .extend(initiated.get(&attributes.initiated_event_id).copied());
                }
                Some(Attributes::ActivityTaskScheduledEventAttributes(_)) => books.is_activity_scheduled = true,
                Some(Attributes::ActivityTaskCompletedEventAttributes(_)) => books.is_activity_completed = true,
                Some(Attributes::WorkflowExecutionCompletedEventAttributes(attributes)) => {
                    books.closing_balance = script::text(attributes.result.as_ref()).parse().ok();
                }
                _ => {}
            }
        }
        Self {
            sent: initiated.into_values().collect(),
            ..books
        }
    }

    /// Returns a requested transfer that has not ended.
    pub fn unfinished(&self) -> Option<Transfer> {
        self.requested
            .iter()
            .copied()
            .find(|transfer| !self.finished.contains(transfer))
    }

    fn balance(&self) -> i64 {
        let sum = |transfers: &[Transfer]| transfers.iter().map(|transfer| transfer.amount as i64).sum::<i64>();
        OPENING_BALANCE + sum(&self.deposited) - sum(&self.requested)
    }
}

/// Returns the workflow id of an account.
pub fn account(number: u64) -> String {
    format!("account-{number}")
}

/// Returns the name of the signal, or the id of the update, that `event` delivers.
pub fn message_of(event: &HistoryEvent) -> Option<&str> {
    match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionSignaledEventAttributes(attributes) => Some(&attributes.signal_name),
        Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(attributes) => {
            Some(&attributes.protocol_instance_id)
        }
        _ => None,
    }
}

/// Returns the commands of an account, or of a transfer's child.
pub fn decide(workflow_id: &str, events: &[HistoryEvent]) -> Vec<Command> {
    let books = Books::of(events);
    if let Some(transfer) = Transfer::parse(workflow_id) {
        return decide_child(transfer, &books).into_iter().collect();
    }
    if books.is_closing && books.unfinished().is_none() {
        return vec![script::complete(&books.balance().to_string())];
    }
    let send = |transfer: &Transfer| {
        if transfer.number.is_multiple_of(2) {
            transfer.deposit()
        } else {
            script::child(&transfer.to_string())
        }
    };
    books
        .requested
        .iter()
        .filter(|transfer| !books.sent.contains(transfer))
        .map(send)
        .collect()
}

fn decide_child(transfer: Transfer, books: &Books) -> Option<Command> {
    if !books.is_activity_completed {
        return (!books.is_activity_scheduled).then(|| script::activity("approve", ""));
    }
    if books.sent.is_empty() {
        return Some(transfer.deposit());
    }
    (!books.finished.is_empty()).then(|| script::complete("deposited"))
}
