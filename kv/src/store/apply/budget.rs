//! The memory budget for the key-value pairs in one request's response.
//!
//! A budget decides only which pairs are collected. It never decides whether a command applies or what it changes, so
//! members with different budgets for the same command reach the same state.

use crate::read::range::{Cost, REPLY_BYTES_MAX};
use proto::{Error, mvccpb::KeyValue};

/// Size up to which a response is built even if the member is short of memory.
pub const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// Size of all responses of a batch, in responses of the maximum size. A member reserves less than 2 for the writes that
/// it proposes, and lone reads take at most 1. Only values that grew after the reservation can therefore exceed it.
const RESPONSES_PER_BATCH: usize = 3;

/// The memory budget that all ranges and previous values (`prev_kv`) in one response share.
#[derive(Debug)]
pub(crate) struct Budget {
    mode: Mode,
    bytes_max: usize,
    spent_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// No client waits for the response on this member.
    Unwanted,
    Open,
    /// The response is too large to be sent.
    Exceeded,
}

impl Budget {
    /// Returns the budget of a request that this member responds to.
    pub(crate) fn of(bytes_max: usize) -> Self {
        Self {
            mode: Mode::Open,
            bytes_max,
            spent_bytes: 0,
        }
    }

    /// Returns the budget of a command whose response may take `response_bytes_max`, after earlier ones of its batch took
    /// `spent_bytes`. Small responses get another quarter, so that large ones do not displace them.
    pub(crate) fn share(response_bytes_max: usize, spent_bytes: usize) -> Self {
        let shared_bytes = response_bytes_max.saturating_mul(RESPONSES_PER_BATCH);
        let spare_bytes = shared_bytes
            .saturating_add(response_bytes_max / 4)
            .saturating_sub(spent_bytes);
        let left = shared_bytes.saturating_sub(spent_bytes).min(response_bytes_max);
        Self::of(left.clamp(spare_bytes.min(SMALL_RESPONSE_BYTES), REPLY_BYTES_MAX))
    }

    /// Returns the budget of a command that is applied without a response.
    pub(crate) fn none() -> Self {
        Self {
            mode: Mode::Unwanted,
            bytes_max: 0,
            spent_bytes: 0,
        }
    }

    /// Returns the remaining bytes of the budget, or `None` if the response is unwanted or already too large.
    pub(crate) fn left(&self) -> Option<usize> {
        (self.mode == Mode::Open).then(|| self.bytes_max - self.spent_bytes)
    }

    /// Charges the size of `kvs` to the budget, and returns whether the response may include them. If `kvs` exceeds the
    /// remaining budget, marks the response as too large.
    pub(crate) fn spend(&mut self, kvs: &[KeyValue]) -> bool {
        let Some(left) = self.left() else { return false };
        let bytes = Cost::of_pairs(kvs);
        if bytes > left {
            self.exceed();
            return false;
        }
        self.spent_bytes += bytes;
        true
    }

    /// Marks the response as too large to send.
    pub(crate) fn exceed(&mut self) {
        self.mode = Mode::Exceeded;
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.mode == Mode::Exceeded
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(crate) fn spent_bytes(&self) -> usize {
        self.spent_bytes
    }
}

/// Returns the error for a write that took effect, but whose response is larger than `bytes_max`. `result` summarizes
/// the response.
pub fn applied_without_response(result: &str, bytes_max: usize) -> Error {
    // dipper-client recognizes the beginning of this text.
    Error::ResourceExhausted(format!(
        "dipper: the request was applied{result}, but its response is larger than {bytes_max} bytes and was not sent. \
         Do not retry it. Use smaller ranges or omit prev_kv in future requests"
    ))
}
