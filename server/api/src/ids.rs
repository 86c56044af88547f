//! The identifiers of members, clusters and leases, which the wire carries as bare integers.
//!
//! Each prints as etcdctl prints it: in hexadecimal, and a lease with 16 digits.

use std::fmt;

macro_rules! identifier {
    ($(#[$doc:meta])* $name:ident($number:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $number);

        impl $name {
            /// Reads a field in which 0 means none.
            pub fn from_wire(number: $number) -> Option<Self> {
                (number != 0).then_some(Self(number))
            }

            /// Fills a field in which 0 means none.
            pub fn to_wire(id: Option<Self>) -> $number {
                id.map_or(0, |id| id.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

identifier!(
    /// Names a member for life. A member that is removed and added again gets a new one.
    MemberId(u64),
    "{:x}"
);
identifier!(
    /// Names a cluster from its founding or its restore.
    ClusterId(u64),
    "{:x}"
);
identifier!(
    /// Names a lease. A client may choose it, and may choose a negative one.
    LeaseId(i64),
    "{:016x}"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_print_in_hexadecimal_and_leases_with_all_digits() {
        assert_eq!(MemberId(0xab).to_string(), "ab");
        assert_eq!(format!("{:?}", Some(ClusterId(0xab))), "Some(ab)");
        assert_eq!(LeaseId(0xab).to_string(), "00000000000000ab");
    }

    #[test]
    fn zero_on_the_wire_is_none() {
        assert_eq!(MemberId::from_wire(0), None);
        assert_eq!(LeaseId::to_wire(LeaseId::from_wire(-7)), -7);
        assert_eq!(LeaseId::to_wire(None), 0);
    }
}
