//! Two workloads about money: transfers that keep a sum, and payments that happen exactly once.

use super::step::{Step, Values, equal, found, get, list, put, txn};
use crate::{
    history::{CompareTarget, Outcome, Reply, Request, Txn},
    rng::Rng,
};

/// Number of bank accounts.
pub const ACCOUNTS: u64 = 8;
/// Initial balance of each account.
pub const BALANCE: i64 = 100;

/// A client of the bank workload. Each transfer reads two accounts, then writes both if neither has changed.
#[derive(Clone, Debug, Default)]
pub struct Teller {
    is_open: bool,
    read: Option<[(String, i64, i64); 2]>,
}

fn account(number: u64) -> String {
    format!("bank/{number}")
}

impl Teller {
    pub fn next(&mut self, _: &mut Values, rng: &mut Rng) -> Step {
        if !self.is_open {
            let compares = vec![equal(account(0), CompareTarget::Create(0))];
            let success = (0..ACCOUNTS).map(|number| put(account(number), BALANCE.to_string()));
            return Step::Request(Request::Txn(Txn {
                compares,
                success: success.collect(),
                failure: Vec::new(),
            }));
        }
        if let Some([from, to]) = self.read.take() {
            let amount = 1 + rng.below(10) as i64;
            let compares = [&from, &to].map(|(key, _, modified)| equal(key.clone(), CompareTarget::Mod(*modified)));
            let success = vec![
                put(from.0.clone(), (from.1 - amount).to_string()),
                put(to.0.clone(), (to.1 + amount).to_string()),
            ];
            return Step::Request(Request::Txn(Txn {
                compares: compares.into(),
                success,
                failure: Vec::new(),
            }));
        }
        if rng.permille(300) {
            return Step::Request(Request::Range(list("bank/")));
        }
        let from = rng.below(ACCOUNTS);
        let to = (from + 1 + rng.below(ACCOUNTS - 1)) % ACCOUNTS;
        Step::Request(txn(vec![get(account(from)), get(account(to))]))
    }

    pub fn done(&mut self, request: &Request, outcome: &Outcome) {
        let (Request::Txn(txn), Outcome::Ok(Reply::Txn { replies, .. })) = (request, outcome) else {
            return;
        };
        // After any acknowledged transaction the accounts exist, whether this client or another client created them.
        self.is_open = true;
        let read = |at: usize| -> Option<(String, i64, i64)> {
            let (Some(Request::Range(range)), Some(Reply::Range(reply))) = (txn.success.get(at), replies.get(at))
            else {
                return None;
            };
            let (value, modified) = found(reply);
            Some((range.key.clone(), value?.parse().ok()?, modified))
        };
        if let (Some(from), Some(to)) = (read(0), read(1)) {
            self.read = Some([from, to]);
        }
    }
}

/// Number of accounts in the payments workload.
const PAYERS: u64 = 3;

#[derive(Clone, Debug, Default)]
enum Paying {
    #[default]
    Nothing,
    /// A payment that is not confirmed yet. An earlier attempt with an unknown outcome may already have applied the
    /// payment.
    Owed(Payment),
    /// A payment that is ready to be sent, with the balance and mod revision that the client read for each account.
    Ready(Payment, [(i64, i64); 2]),
}

#[derive(Clone, Debug)]
struct Payment {
    id: String,
    from: u64,
    to: u64,
    amount: i64,
}

/// A client that makes one payment at a time and retries it until it is confirmed.
#[derive(Clone, Debug, Default)]
pub struct Payer {
    is_open: bool,
    paying: Paying,
}

fn paid(number: u64) -> String {
    format!("payments/account/{number}")
}

impl Payer {
    pub fn next(&mut self, values: &mut Values, rng: &mut Rng) -> Step {
        if !self.is_open {
            let success = (0..PAYERS).map(|number| put(paid(number), BALANCE.to_string()));
            return Step::Request(Request::Txn(Txn {
                compares: vec![equal(paid(0), CompareTarget::Create(0))],
                success: success.collect(),
                failure: Vec::new(),
            }));
        }
        if matches!(self.paying, Paying::Nothing) {
            let from = rng.below(PAYERS);
            self.paying = Paying::Owed(Payment {
                id: values.next(),
                from,
                to: (from + 1 + rng.below(PAYERS - 1)) % PAYERS,
                amount: 1 + rng.below(20) as i64,
            });
        }
        let request = match &self.paying {
            Paying::Ready(payment, read) => payment.pay_once(read),
            Paying::Owed(payment) => payment.read_state(),
            Paying::Nothing => return Step::Rest,
        };
        Step::Request(request)
    }

    pub fn done(&mut self, _: &Request, outcome: &Outcome) {
        let Outcome::Ok(Reply::Txn { replies, succeeded, .. }) = outcome else {
            // The request failed or its outcome is unknown. Read the accounts again, and retry with the same payment
            // ID.
            if let Paying::Ready(payment, _) = std::mem::take(&mut self.paying) {
                self.paying = Paying::Owed(payment);
            }
            return;
        };
        self.is_open = true;
        self.paying = match (std::mem::take(&mut self.paying), &replies[..]) {
            (Paying::Owed(_), [Reply::Range(receipt), ..]) if !receipt.kvs.is_empty() => Paying::Nothing,
            (Paying::Owed(payment), [_, Reply::Range(from), Reply::Range(to)]) => {
                let read = [from, to].map(|account| {
                    let (value, modified) = found(account);
                    (value.and_then(|value| value.parse().ok()).unwrap_or(0), modified)
                });
                Paying::Ready(payment, read)
            }
            (Paying::Ready(..), _) if *succeeded => Paying::Nothing,
            (Paying::Ready(payment, _), _) => Paying::Owed(payment),
            (paying, _) => paying,
        };
    }
}

impl Payment {
    fn receipt(&self) -> String {
        format!("payments/id/{}", self.id)
    }

    /// Builds a read of the receipt and both balances.
    fn read_state(&self) -> Request {
        txn(vec![get(self.receipt()), get(paid(self.from)), get(paid(self.to))])
    }

    /// Builds the payment transaction. It applies only if the receipt does not exist yet, which makes it idempotent,
    /// and if both accounts are unchanged since they were read.
    fn pay_once(&self, [from, to]: &[(i64, i64); 2]) -> Request {
        let Self {
            from: a, to: b, amount, ..
        } = self;
        Request::Txn(Txn {
            compares: vec![
                equal(self.receipt(), CompareTarget::Create(0)),
                equal(paid(*a), CompareTarget::Mod(from.1)),
                equal(paid(*b), CompareTarget::Mod(to.1)),
            ],
            success: vec![
                put(self.receipt(), format!("{a}:{b}:{amount}")),
                put(paid(*a), (from.0 - amount).to_string()),
                put(paid(*b), (to.0 + amount).to_string()),
            ],
            failure: Vec::new(),
        })
    }
}
