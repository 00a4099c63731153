//! The model of a single register with read, write and compare-and-set, as in the classic Jepsen histories.

use super::Model;

/// An operation with its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOperation {
    /// A read and the value that it returned.
    Read(Option<u32>),
    Write(u32),
    /// A compare-and-set: expected value, new value, and whether the compare succeeded. If the last field is `None`,
    /// the outcome is unknown and the model accepts both outcomes.
    CompareAndSet(u32, u32, Option<bool>),
}

/// A register that is initially empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Register;

impl Model for Register {
    type Operation = RegisterOperation;
    type State = Option<u32>;

    fn initial(&self) -> Option<u32> {
        None
    }

    fn step(&self, state: &Option<u32>, operation: &RegisterOperation) -> Option<Option<u32>> {
        match *operation {
            RegisterOperation::Read(value) => (value == *state).then_some(*state),
            RegisterOperation::Write(value) => Some(Some(value)),
            RegisterOperation::CompareAndSet(from, to, succeeded) => {
                let holds = *state == Some(from);
                let is_possible = succeeded.is_none_or(|succeeded| succeeded == holds);
                is_possible.then_some(if holds { Some(to) } else { *state })
            }
        }
    }
}
