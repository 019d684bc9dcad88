//! What each command does. The order of its checks is that of Redis, since it decides which error a
//! client gets.

pub(crate) mod algebra;
pub(crate) mod bitmap;
pub(crate) mod dump;
pub(crate) mod expiry;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod key;
pub(crate) mod lcs;
pub(crate) mod list;
pub(crate) mod members;
pub(crate) mod pop;
pub(crate) mod scan;
pub(crate) mod server;
pub(crate) mod set;
pub(crate) mod sort;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod zrange;
pub(crate) mod zset;

pub(crate) use cirrus_proto::v1::ValueType::{Hash, List, Set, Zset};

pub(crate) use self::algebra::Operator::{Difference, Intersection, Union};
pub(crate) use self::zrange::By;

/// The end at which a command begins.
pub(crate) const FRONT: bool = false;
pub(crate) const BACK: bool = true;
