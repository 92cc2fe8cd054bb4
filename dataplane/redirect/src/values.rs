//! The values of flags and settings files: ranges of ports, networks, and ports that are not redirected for some users.
//!
//! Each value is validated when it is parsed, so it is safe to write into a ruleset.
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Why a value is invalid. Each message is worded so that it can be printed directly after the invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    #[error("is not a port or range of ports, such as 8080 or 3000-3010")]
    Ports,
    #[error("is not a user id or range of ids, such as 1000 or 1000-1010")]
    Users,
    #[error("is not a user name or id")]
    User,
    #[error("is not an address or network, such as 10.0.0.1, 192.168.0.0/24 or fd00::/8")]
    Network,
    #[error("is not a rule PROTOCOL:PORTS:USER, such as tcp:3000-5000:106-108, 53:106 or 106")]
    Exclusion,
    #[error("is not the name of a network interface, such as eth0 (15 characters at most, and no wildcard)")]
    Interface,
}

/// An inclusive range of numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NumberRange<T> {
    /// The lowest number in the range.
    pub first: T,
    /// The highest number in the range. It is not below `first`.
    pub last: T,
}

/// Ports from 1 to 65535.
pub type PortRange = NumberRange<u16>;
/// User ids.
pub type UidRange = NumberRange<u32>;

impl<T: Copy + PartialOrd> NumberRange<T> {
    /// Returns the range that has only `number`.
    pub fn of(number: T) -> Self {
        Self {
            first: number,
            last: number,
        }
    }

    /// Whether the range contains the number.
    pub fn contains(&self, number: T) -> bool {
        self.first <= number && number <= self.last
    }
}

impl<T: Copy + Into<u128>> NumberRange<T> {
    /// Converts the range to the type that [`subtract`] and [`union`] take.
    pub fn widened(&self) -> NumberRange<u128> {
        NumberRange {
            first: self.first.into(),
            last: self.last.into(),
        }
    }
}

impl<T: FromStr + PartialOrd + Copy> NumberRange<T> {
    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        // Reject a plus sign, which `parse` would accept.
        let number = |text: &str| text.trim().parse().ok().filter(|_| !text.contains('+'));
        let (first, last) = (number(first)?, number(last)?);
        (first <= last).then_some(Self { first, last })
    }
}

impl FromStr for PortRange {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        Self::parse(text).filter(|ports| ports.first > 0).ok_or(InvalidValue::Ports)
    }
}

impl FromStr for UidRange {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        Self::parse(text).ok_or(InvalidValue::Users)
    }
}

impl<T: fmt::Display + PartialEq> fmt::Display for NumberRange<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// Returns the parts of `whole` that `without` does not cover, in order.
pub fn subtract(whole: NumberRange<u128>, without: impl IntoIterator<Item = NumberRange<u128>>) -> Vec<NumberRange<u128>> {
    let mut without: Vec<_> = without.into_iter().collect();
    without.sort_unstable();
    let mut left = Vec::new();
    let mut next = Some(whole.first);
    for gap in without {
        let Some(from) = next else { break };
        if gap.last < from {
            continue;
        }
        if gap.first > whole.last {
            break;
        }
        if gap.first > from {
            left.push(NumberRange {
                first: from,
                last: gap.first - 1,
            });
        }
        next = gap.last.checked_add(1).filter(|next| *next <= whole.last);
    }
    left.extend(next.map(|first| NumberRange { first, last: whole.last }));
    left
}

/// Merges overlapping and adjacent ranges, and sorts them.
pub fn union(spans: impl IntoIterator<Item = NumberRange<u128>>) -> Vec<NumberRange<u128>> {
    let everything = NumberRange { first: 0, last: u128::MAX };
    subtract(everything, subtract(everything, spans))
}

/// A network, or one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IpNetwork {
    first: IpAddr,
    prefix: u8,
}

impl IpNetwork {
    /// Every address of IPv4.
    pub const ALL4: Self = Self {
        first: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        prefix: 0,
    };
    /// Every address of IPv6.
    pub const ALL6: Self = Self {
        first: IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        prefix: 0,
    };

    /// Whether it is an IPv4 network.
    pub fn is_ipv4(&self) -> bool {
        self.first.is_ipv4()
    }

    /// The network's addresses, as numbers.
    pub fn span(&self) -> NumberRange<u128> {
        let (first, bits) = match self.first {
            IpAddr::V4(address) => (u128::from(address.to_bits()), 32),
            IpAddr::V6(address) => (address.to_bits(), 128),
        };
        let hosts = u128::MAX.checked_shr(128 - (bits - u32::from(self.prefix))).unwrap_or_default();
        NumberRange {
            first: first & !hosts,
            last: first | hosts,
        }
    }
}

impl From<IpAddr> for IpNetwork {
    fn from(address: IpAddr) -> Self {
        let prefix = if address.is_ipv4() { 32 } else { 128 };
        Self { first: address, prefix }
    }
}

impl FromStr for IpNetwork {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (address, prefix) = match text.trim().split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text.trim(), None),
        };
        let whole = Self::from(address.parse::<IpAddr>().map_err(|_| InvalidValue::Network)?);
        let Some(prefix) = prefix else { return Ok(whole) };
        let digits = prefix.bytes().all(|byte| byte.is_ascii_digit());
        let prefix = prefix.parse().ok().filter(|prefix| digits && *prefix <= whole.prefix);
        let network = Self {
            prefix: prefix.ok_or(InvalidValue::Network)?,
            ..whole
        };
        // 10.0.0.1/8 means 10.0.0.0/8.
        let first = network.span().first;
        let first = match whole.first {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(u32::try_from(first).map_err(|_| InvalidValue::Network)?)),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(first)),
        };
        Ok(Self { first, ..network })
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = if self.is_ipv4() { 32 } else { 128 };
        if self.prefix == whole {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}/{}", self.first, self.prefix)
        }
    }
}

/// A range of addresses, as nft lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    /// Whether the addresses are IPv4.
    pub is_ipv4: bool,
    /// The addresses as numbers.
    pub span: NumberRange<u128>,
}

impl From<IpNetwork> for AddressRange {
    fn from(network: IpNetwork) -> Self {
        Self {
            is_ipv4: network.is_ipv4(),
            span: network.span(),
        }
    }
}

impl FromStr for AddressRange {
    type Err = InvalidValue;

    /// Parses a network, or a range written as `first-last`.
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let Some((first, last)) = text.split_once('-') else {
            return Ok(text.parse::<IpNetwork>()?.into());
        };
        let (first, last): (Self, Self) = (first.parse::<IpNetwork>()?.into(), last.parse::<IpNetwork>()?.into());
        let span = NumberRange {
            first: first.span.first,
            last: last.span.last,
        };
        let is_range = first.is_ipv4 == last.is_ipv4 && span.first <= span.last;
        is_range.then_some(Self { span, ..first }).ok_or(InvalidValue::Network)
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = |number: u128| match u32::try_from(number) {
            Ok(bits) if self.is_ipv4 => IpAddr::V4(Ipv4Addr::from_bits(bits)),
            _ => IpAddr::V6(Ipv6Addr::from_bits(number)),
        };
        write!(f, "{}-{}", address(self.span.first), address(self.span.last))
    }
}

/// Name of a network interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterfaceName(String);

impl FromStr for InterfaceName {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:@".contains(&byte);
        if (1..16).contains(&text.len()) && text.bytes().all(is_name) {
            Ok(Self(text.to_owned()))
        } else {
            Err(InvalidValue::Interface)
        }
    }
}

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A user, by name or id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixUser(String);

impl UnixUser {
    /// The id, if the user is given as a number.
    pub fn id(&self) -> Option<u32> {
        self.0.parse().ok()
    }

    /// The name or id as it was written.
    pub fn name(&self) -> &str {
        &self.0
    }
}

impl From<u32> for UnixUser {
    fn from(id: u32) -> Self {
        Self(id.to_string())
    }
}

impl FromStr for UnixUser {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let is_name = !text.is_empty() && !text.starts_with('-') && !text.contains([':', '/', ' ', '\n']);
        is_name.then(|| Self(text.to_owned())).ok_or(InvalidValue::User)
    }
}

impl fmt::Display for UnixUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Outbound ports that are not redirected for specific users. Source: Kuma, `parseExcludePortsForUIDs` in
/// `pkg/transparentproxy/config/utils.go`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortExclusion {
    /// `tcp`, `udp`, or both.
    pub protocols: Vec<&'static str>,
    /// The ports.
    pub ports: Vec<PortRange>,
    /// The users.
    pub users: UidRange,
}

/// The transport protocols whose ports can be redirected.
pub const PROTOCOLS: [&str; 2] = ["tcp", "udp"];
const EVERY_PORT: PortRange = NumberRange { first: 1, last: u16::MAX };

impl FromStr for PortExclusion {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parts: Vec<&str> = text.split(':').map(str::trim).collect();
        let (protocols, ports, users) = match parts[..] {
            [users] => ("", "", users),
            [ports, users] => ("", ports, users),
            [protocols, ports, users] => (protocols, ports, users),
            _ => return Err(InvalidValue::Exclusion),
        };
        let items = |text: &str| -> Vec<String> {
            let items = text.split(',').map(|item| item.trim().to_ascii_lowercase());
            // Keep a `*` that stands beside other items, so that it is refused.
            items.filter(|item| !item.is_empty() && text != "*").collect()
        };
        let known = |name: &String| PROTOCOLS.into_iter().find(|known| known == name).ok_or(InvalidValue::Exclusion);
        let mut rule = Self {
            protocols: items(protocols).iter().map(known).collect::<Result<_, _>>()?,
            ports: items(ports).iter().map(|ports| ports.parse()).collect::<Result<_, _>>()?,
            users: users.parse()?,
        };
        if rule.protocols.is_empty() {
            rule.protocols = PROTOCOLS.to_vec();
        }
        if rule.ports.is_empty() {
            rule.ports.push(EVERY_PORT);
        }
        Ok(rule)
    }
}

impl fmt::Display for PortExclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports: Vec<String> = self.ports.iter().map(ToString::to_string).collect();
        write!(f, "{}:{}:{}", self.protocols.join(","), ports.join(","), self.users)
    }
}

/// Reads a value in a settings file: a string, or a number without quotes.
struct TextOrNumber;

impl Visitor<'_> for TextOrNumber {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text or a number")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_u64<E>(self, number: u64) -> Result<String, E> {
        Ok(number.to_string())
    }
}

macro_rules! as_text {
    ($($type:ty),*) => {$(
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = deserializer.deserialize_any(TextOrNumber)?;
                text.parse().map_err(|error| D::Error::custom(format!("{text:?} {error}")))
            }
        }

        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    )*};
}

as_text!(PortRange, IpNetwork, InterfaceName, UnixUser, PortExclusion);

/// Deserializes a list of exclusions, or a single exclusion. Unlike other list settings, a single string is not split at commas, because
/// one exclusion may contain commas.
pub(crate) fn exclusions<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PortExclusion>, D::Error> {
    struct OneOrMore;

    impl<'de> Visitor<'de> for OneOrMore {
        type Value = Vec<PortExclusion>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of exclusions")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self::Value, E> {
            let exclusion = text.parse().map_err(|error| E::custom(format!("{text:?} {error}")))?;
            Ok(vec![exclusion])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            let mut exclusions = Vec::new();
            while let Some(exclusion) = items.next_element()? {
                exclusions.push(exclusion);
            }
            Ok(exclusions)
        }
    }

    deserializer.deserialize_any(OneOrMore)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_networks_are_read_and_shown() {
        for text in ["8080", "1-65535", "3000-3010"] {
            assert_eq!(text.parse::<PortRange>().unwrap().to_string(), text);
        }
        for (text, shown) in [
            ("10.0.0.1", "10.0.0.1"),
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("10.0.0.1/32", "10.0.0.1"),
            ("fd00::1/8", "fd00::/8"),
            ("::/0", "::/0"),
            (" ::1 ", "::1"),
        ] {
            assert_eq!(text.parse::<IpNetwork>().unwrap().to_string(), shown, "{text}");
        }
        for text in ["0", "65536", "a", "", "9-8", "-1", "+1", "80;flush", "1-2-3", "80:90"] {
            assert_eq!(text.parse::<PortRange>(), Err(InvalidValue::Ports), "{text}");
        }
        for text in [
            "",
            "10.0.0",
            "10.0.0.1/33",
            "::/129",
            "a/8",
            "10.0.0.0/+8",
            "10.0.0.0/",
            "fe80::1%eth0",
        ] {
            assert_eq!(text.parse::<IpNetwork>(), Err(InvalidValue::Network), "{text}");
        }
    }

    #[test]
    fn neighbouring_addresses_are_read_as_nft_lists_them() {
        for (text, shown) in [
            ("241.0.0.0-243.255.255.255", "241.0.0.0-243.255.255.255"),
            ("10.0.0.0/24", "10.0.0.0-10.0.0.255"),
            ("::/0", "::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),
        ] {
            assert_eq!(text.parse::<AddressRange>().unwrap().to_string(), shown);
        }
        for text in ["10.0.0.2-10.0.0.1", "10.0.0.1-::1", "10.0.0.1-", "x"] {
            assert_eq!(text.parse::<AddressRange>(), Err(InvalidValue::Network), "{text}");
        }
    }

    #[test]
    fn span_subtraction_leaves_the_uncovered_ranges() {
        let span = |first, last| NumberRange { first, last };
        let whole = span(1, 65535);
        assert_eq!(subtract(whole, []), [whole]);
        assert_eq!(
            subtract(whole, [span(80, 80), span(22, 22), span(79, 81)]),
            [span(1, 21), span(23, 78), span(82, 65535)]
        );
        assert_eq!(subtract(whole, [span(1, 5), span(3, 4), span(65535, 70000)]), [span(6, 65534)]);
        assert_eq!(subtract(whole, [span(0, u128::MAX)]), []);
        assert_eq!(subtract(span(5, 6), [span(7, 9), span(1, 2)]), [span(5, 6)]);
        let all = IpNetwork::ALL6.span();
        assert_eq!(all, span(0, u128::MAX));
        assert_eq!(subtract(all, ["::1".parse::<IpNetwork>().unwrap().span()]).len(), 2);
        assert_eq!("10.0.0.1".parse::<IpNetwork>().unwrap().span(), span(0x0a00_0001, 0x0a00_0001));
    }

    #[test]
    fn exclusions_are_written_as_for_kuma() {
        for (text, shown) in [
            ("106", "tcp,udp:1-65535:106"),
            ("53,3000-5000:106-108", "tcp,udp:53,3000-5000:106-108"),
            ("tcp:22:1000", "tcp:22:1000"),
            ("UDP:*:1000", "udp:1-65535:1000"),
            ("*:53:1", "tcp,udp:53:1"),
        ] {
            assert_eq!(text.parse::<PortExclusion>().unwrap().to_string(), shown, "{text}");
        }
        for text in ["", "*", "80:", "80,*:1", "sctp:80:1", "80:1,2", "a:b:c:d", "x:1", "80:-1"] {
            assert!(text.parse::<PortExclusion>().is_err(), "{text}");
        }
    }

    #[test]
    fn interface_name_cannot_inject_quotes() {
        assert!("eth0".parse::<InterfaceName>().is_ok());
        for text in ["", "eth*", "a\"b", "a b", "a-name-that-is-too-long"] {
            assert_eq!(text.parse::<InterfaceName>(), Err(InvalidValue::Interface), "{text}");
        }
    }
}
