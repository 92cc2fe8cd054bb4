//! Checks that Envoy can compile a regular expression. Envoy uses RE2, and rejects the whole route configuration if one expression is invalid. So such an
//! expression must be rejected when it is written.
//!
//! Every pattern that this module accepts compiles in RE2, within RE2's memory limit. The module also rejects a few valid patterns, which use uncommon
//! character class names. A test compares it with a real Envoy.
//!
//! RE2 allows repetition counts of at most 1000, with nested counts multiplied. A compiled pattern has at most 8 MiB * 2/3 / 4 / 16
//! instructions. Source: <https://github.com/google/re2/wiki/Syntax>, Perl syntax on bytes (Latin-1), as observed with Envoy 1.40.
//!
//! Rust's regex crates cannot do this check. They accept patterns that RE2 rejects (`a**`, `(?x)`), and reject some that RE2 accepts (`/{id}`, `\Q`).

use std::collections::BTreeSet;

/// RE2's maximum repetition count. It also limits the product of nested counts.
const MAX_REPEAT: u64 = 1_000;
/// Maximum nesting of groups. RE2's own limit is 1000.
const MAX_DEPTH: usize = 250;
/// Maximum estimated number of RE2 instructions in a compiled pattern. It is about half of RE2's limit (87,000), to allow for errors in the
/// estimate.
const MAX_COST: u64 = 40_000;
/// The estimated number of RE2 instructions for a named character class, such as `\d`. No such class has more than a dozen ranges among the
/// 256 byte values.
const NAMED_CLASS: u64 = 24;
/// The estimated number of RE2 instructions for `.`, a character range or an assertion.
const RANGE: u64 = 4;
/// The estimated number of RE2 instructions that match one byte. It allows for both upper and lower case.
const BYTE: u64 = 2;

/// The accepted Unicode class names: the general categories, and the common scripts that RE2 knows.
const UNICODE: [&str; 57] = [
    "Any",
    "C",
    "Cc",
    "Cf",
    "Co",
    "Cs",
    "L",
    "Ll",
    "Lm",
    "Lo",
    "Lt",
    "Lu",
    "M",
    "Mc",
    "Me",
    "Mn",
    "N",
    "Nd",
    "Nl",
    "No",
    "P",
    "Pc",
    "Pd",
    "Pe",
    "Pf",
    "Pi",
    "Po",
    "Ps",
    "S",
    "Sc",
    "Sk",
    "Sm",
    "So",
    "Z",
    "Zl",
    "Zp",
    "Zs",
    "Arabic",
    "Armenian",
    "Bengali",
    "Common",
    "Cyrillic",
    "Devanagari",
    "Ethiopic",
    "Georgian",
    "Greek",
    "Gujarati",
    "Han",
    "Hangul",
    "Hebrew",
    "Hiragana",
    "Inherited",
    "Katakana",
    "Khmer",
    "Latin",
    "Tamil",
    "Thai",
];

const POSIX: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper", "word", "xdigit",
];

/// Maximum length of a repetition such as `{2,5}`, without the opening `{`: two numbers of nine digits, a comma and the `}`.
const MAX_COUNTS: usize = 20;

/// Why RE2 rejects a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRegex {
    #[error("no argument for repetition operator")]
    NothingToRepeat,
    #[error("bad repetition operator: one follows another")]
    StackedRepetition,
    #[error("bad repetition size: at most 1000, nested repetitions multiplied")]
    RepetitionSize,
    #[error("missing ) or unexpected )")]
    Parenthesis,
    #[error("invalid group: lookaround, backreferences and unknown flags are not supported")]
    Group,
    #[error("invalid escape sequence")]
    Escape,
    #[error("trailing backslash")]
    TrailingBackslash,
    #[error("missing closing ]")]
    Bracket,
    #[error("invalid character class or range")]
    Class,
    #[error("groups nest too deeply")]
    Nesting,
    #[error("pattern too large")]
    Size,
}

/// Checks a pattern.
pub fn check(pattern: &str) -> Result<(), InvalidRegex> {
    let mut parser = Parser {
        rest: pattern,
        names: BTreeSet::new(),
        last_class_end: pattern.rfind(":]").map_or(usize::MAX, |at| pattern.len() - at),
    };
    let node = parser.alternatives(0)?;
    if !parser.rest.is_empty() {
        return Err(InvalidRegex::Parenthesis);
    }
    if node.cost > MAX_COST {
        return Err(InvalidRegex::Size);
    }
    Ok(())
}

/// The size estimates for a part of a pattern.
#[derive(Clone, Copy, Debug, Default)]
struct Node {
    /// Estimated number of RE2 instructions to which this part of the pattern compiles.
    cost: u64,
    /// The largest product of nested repetition counts in this part of the pattern. For `(a{2}){3}` it is 6.
    repeats: u64,
}

impl Node {
    fn of(cost: u64) -> Self {
        Self { cost, repeats: 1 }
    }

    fn and(self, other: Self) -> Self {
        Self {
            cost: self.cost.saturating_add(other.cost),
            repeats: self.repeats.max(other.repeats),
        }
    }

    fn repeated(self, min: u64, max: Option<u64>) -> Result<Self, InvalidRegex> {
        let times = max.unwrap_or(min);
        if min > MAX_REPEAT || times > MAX_REPEAT || times < min {
            return Err(InvalidRegex::RepetitionSize);
        }
        let repeats = self.repeats.saturating_mul(times.max(1));
        if (min >= 2 || times >= 2) && repeats > MAX_REPEAT {
            return Err(InvalidRegex::RepetitionSize);
        }
        Ok(Self {
            cost: self.cost.saturating_add(1).saturating_mul(times.max(1)),
            repeats,
        })
    }
}

/// Estimates the number of RE2 instructions that match the character `c`. RE2 matches byte by byte, so the cost is `BYTE` for each byte of
/// the character's UTF-8 encoding.
fn bytes(c: char) -> u64 {
    BYTE * u64::try_from(c.len_utf8()).unwrap_or(1)
}

struct Parser<'a> {
    rest: &'a str,
    names: BTreeSet<&'a str>,
    /// The position of the pattern's last `:]`, counted from the end of the pattern. `:]` closes a named class, so the parser does not
    /// search for one after this position.
    last_class_end: usize,
}

impl<'a> Parser<'a> {
    fn take(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    fn skip(&mut self, text: &str) -> bool {
        match self.rest.strip_prefix(text) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    /// Parses up to the end of the pattern, or up to a `)`, which is left for the caller.
    fn alternatives(&mut self, depth: usize) -> Result<Node, InvalidRegex> {
        if depth > MAX_DEPTH {
            return Err(InvalidRegex::Nesting);
        }
        let mut all = Node::default();
        loop {
            all = all.and(self.sequence(depth)?).and(Node::of(1));
            if !self.skip("|") {
                return Ok(all);
            }
        }
    }

    fn sequence(&mut self, depth: usize) -> Result<Node, InvalidRegex> {
        let mut done = Node::default();
        let mut last: Option<Node> = None;
        let mut last_is_repeated = false;
        while let Some(c) = self.rest.chars().next() {
            if matches!(c, '|' | ')') {
                break;
            }
            self.take();
            let repetition = match c {
                '*' | '+' => Some((u64::from(c == '+'), None)),
                '?' => Some((0, Some(1))),
                '{' => self.counts(),
                _ => None,
            };
            if let Some((min, max)) = repetition {
                self.skip("?");
                if last_is_repeated {
                    return Err(InvalidRegex::StackedRepetition);
                }
                last = Some(last.ok_or(InvalidRegex::NothingToRepeat)?.repeated(min, max)?);
                last_is_repeated = true;
                continue;
            }
            last_is_repeated = false;
            let node = match c {
                '(' => self.group(depth)?,
                '[' => Some(self.class()?),
                '.' => Some(Node::of(RANGE)),
                '\\' => self.escaped()?,
                _ => Some(Node::of(bytes(c))),
            };
            // A flag group such as `(?i)` and an empty `\Q\E` produce no node.
            if let Some(node) = node {
                done = done.and(last.replace(node).unwrap_or_default());
            }
        }
        Ok(done.and(last.unwrap_or_default()))
    }

    /// Parses the rest of `{n}`, `{n,}` or `{n,m}`. Anything else is literal text.
    #[allow(clippy::option_option, reason = "an upper bound may be absent")]
    fn counts(&mut self) -> Option<(u64, Option<u64>)> {
        let end = self.rest.bytes().take(MAX_COUNTS).position(|byte| byte == b'}')?;
        let (inside, rest) = (&self.rest[..end], &self.rest[end + 1..]);
        let number = |s: &str| {
            let digits = !s.is_empty() && s.len() <= 9 && s.bytes().all(|c| c.is_ascii_digit());
            (digits && (s == "0" || !s.starts_with('0')))
                .then(|| s.parse::<u64>().ok())
                .flatten()
        };
        let counts = match inside.split_once(',') {
            None => {
                let n = number(inside)?;
                (n, Some(n))
            }
            Some((min, "")) => (number(min)?, None),
            Some((min, max)) => (number(min)?, Some(number(max)?)),
        };
        self.rest = rest;
        Some(counts)
    }

    /// Parses a group, after its `(`. Returns `None` for a group that only sets flags, such as `(?i)`.
    fn group(&mut self, depth: usize) -> Result<Option<Node>, InvalidRegex> {
        if self.skip("?") && !self.name()? && self.flags()? {
            return Ok(None);
        }
        let inside = self.alternatives(depth + 1)?;
        if self.skip(")") {
            Ok(Some(inside.and(Node::of(2))))
        } else {
            Err(InvalidRegex::Parenthesis)
        }
    }

    /// Parses the name of a group: `P<name>` or `<name>`.
    fn name(&mut self) -> Result<bool, InvalidRegex> {
        if !self.skip("P<") && !self.skip("<") {
            return Ok(false);
        }
        let (name, rest) = self.rest.split_once('>').ok_or(InvalidRegex::Group)?;
        let good = !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_');
        if !good || !self.names.insert(name) {
            return Err(InvalidRegex::Group);
        }
        self.rest = rest;
        Ok(true)
    }

    /// Parses flags up to `)` or `:`. Returns `true` if they end with `)`.
    fn flags(&mut self) -> Result<bool, InvalidRegex> {
        let (mut negated, mut any) = (false, true);
        loop {
            match self.take() {
                Some('i' | 'm' | 's' | 'U') => any = true,
                Some('-') if !negated => (negated, any) = (true, false),
                Some(end @ (')' | ':')) if any => return Ok(end == ')'),
                _ => return Err(InvalidRegex::Group),
            }
        }
    }

    /// Parses an escape outside of a class, after its `\`. Returns `None` for an empty `\Q\E`.
    fn escaped(&mut self) -> Result<Option<Node>, InvalidRegex> {
        if self.skip("Q") {
            let (text, rest) = self.rest.split_once("\\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            // A repetition after `\Q…\E` applies only to the last quoted character. Using the cost of the whole quoted text is a safe
            // overestimate.
            let cost = text.chars().map(bytes).sum();
            return Ok((cost > 0).then(|| Node::of(cost)));
        }
        if ["b", "B", "A", "z", "C"].iter().any(|simple| self.skip(simple)) {
            return Ok(Some(Node::of(RANGE)));
        }
        if let Some(class) = self.named_class()? {
            return Ok(Some(class));
        }
        self.escaped_character()?;
        Ok(Some(Node::of(BYTE)))
    }

    /// Parses a class such as `\d`, `\pN` or `\p{Name}`, after its backslash.
    fn named_class(&mut self) -> Result<Option<Node>, InvalidRegex> {
        if ["d", "s", "w", "D", "S", "W"].iter().any(|class| self.skip(class)) {
            return Ok(Some(Node::of(NAMED_CLASS)));
        }
        if !self.skip("p") && !self.skip("P") {
            return Ok(None);
        }
        let name: &'a str = if self.skip("{") {
            let (name, rest) = self.rest.split_once('}').ok_or(InvalidRegex::Class)?;
            self.rest = rest;
            name.strip_prefix('^').unwrap_or(name)
        } else {
            let letter = self.rest;
            let c = self.take().ok_or(InvalidRegex::Class)?;
            &letter[..c.len_utf8()]
        };
        if UNICODE.contains(&name) {
            Ok(Some(Node::of(NAMED_CLASS)))
        } else {
            Err(InvalidRegex::Class)
        }
    }

    /// Parses a single escaped character, after its backslash.
    fn escaped_character(&mut self) -> Result<char, InvalidRegex> {
        let c = self.take().ok_or(InvalidRegex::TrailingBackslash)?;
        let octal = |c: char| ('0'..='7').contains(&c);
        match c {
            'n' => Ok('\n'),
            'r' => Ok('\r'),
            't' => Ok('\t'),
            'a' => Ok('\x07'),
            'f' => Ok('\x0c'),
            'v' => Ok('\x0b'),
            'x' => self.hexadecimal(),
            // A single digit would be a backreference.
            '1'..='7' if !self.rest.starts_with(octal) => Err(InvalidRegex::Escape),
            '0'..='7' => {
                let mut value = u32::from(c) - u32::from('0');
                for _ in 0..2 {
                    if self.rest.starts_with(octal) {
                        value = value * 8 + self.take().map_or(0, |d| u32::from(d) - u32::from('0'));
                    }
                }
                char::from_u32(value).ok_or(InvalidRegex::Escape)
            }
            '_' => Ok(c),
            _ if c.is_ascii() && !c.is_ascii_alphanumeric() => Ok(c),
            _ => Err(InvalidRegex::Escape),
        }
    }

    fn hexadecimal(&mut self) -> Result<char, InvalidRegex> {
        let digits = if self.skip("{") {
            let (digits, rest) = self.rest.split_once('}').ok_or(InvalidRegex::Escape)?;
            self.rest = rest;
            digits
        } else {
            let digits = self.rest.get(..2).ok_or(InvalidRegex::Escape)?;
            self.rest = &self.rest[2..];
            digits
        };
        let good = !digits.is_empty() && digits.bytes().all(|c| c.is_ascii_hexdigit());
        let value = u8::from_str_radix(digits, 16).ok().filter(|_| good).ok_or(InvalidRegex::Escape)?;
        Ok(char::from(value))
    }

    /// Parses a character class, after its `[`.
    fn class(&mut self) -> Result<Node, InvalidRegex> {
        let mut cost = if self.skip("^") { RANGE } else { BYTE };
        let mut first = true;
        while first || !self.rest.starts_with(']') {
            first = false;
            if self.rest.is_empty() {
                return Err(InvalidRegex::Bracket);
            }
            if let Some(inside) = self.rest.strip_prefix("[:")
                && inside.len() >= self.last_class_end
                && let Some((name, rest)) = inside.split_once(":]")
            {
                if !POSIX.contains(&name.strip_prefix('^').unwrap_or(name)) {
                    return Err(InvalidRegex::Class);
                }
                self.rest = rest;
                cost += NAMED_CLASS;
                continue;
            }
            let whole = self.rest;
            if self.skip("\\") {
                if let Some(class) = self.named_class()? {
                    cost += class.cost;
                    continue;
                }
                self.rest = whole;
            }
            let low = self.member()?;
            let ends = self
                .rest
                .strip_prefix('-')
                .is_some_and(|after| !after.is_empty() && !after.starts_with(']'));
            if ends {
                self.skip("-");
                if self.member()? < low {
                    return Err(InvalidRegex::Class);
                }
            }
            cost += if ends { RANGE } else { bytes(low) };
        }
        self.skip("]");
        Ok(Node::of(cost))
    }

    fn member(&mut self) -> Result<char, InvalidRegex> {
        if self.skip("\\") {
            return self.escaped_character();
        }
        self.take().ok_or(InvalidRegex::Bracket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The check must take linear time, because an API request may contain a pattern of up to 2 MiB.
    #[test]
    fn pattern_check_takes_linear_time() {
        assert_eq!(check(&"[:a".repeat(600_000)), Err(InvalidRegex::Bracket));
        assert_eq!(check(&"a{".repeat(900_000)), Err(InvalidRegex::Size));
    }

    #[test]
    fn valid_re2_patterns_are_accepted() {
        for good in [
            "",
            "/users/[0-9]+",
            "^/a(b|c)*?$",
            "(?i)abc",
            "(?i-s:a.b)",
            "(?P<id>\\d+)/(?<rest>.*)",
            "/{id}",
            "a{,3}",
            "a{2,5}?",
            "a{1000}",
            "(a{10}){100}",
            "\\Qa**\\E+",
            "\\pL\\p{Greek}\\P{^Lu}",
            "[]a]",
            "[^]a]",
            "[a-]",
            "[[:alpha:]_-]",
            "\\x41\\x{fF}\\012\\_\\/",
            "^*",
            "é+",
            "a(?i)*",
            "()",
            "|a|",
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
    }

    #[test]
    fn invalid_re2_patterns_are_rejected_with_a_reason() {
        for (bad, why) in [
            ("*", InvalidRegex::NothingToRepeat),
            ("a|*", InvalidRegex::NothingToRepeat),
            ("(+)", InvalidRegex::NothingToRepeat),
            ("a**", InvalidRegex::StackedRepetition),
            ("a++", InvalidRegex::StackedRepetition),
            ("a{2}{3}", InvalidRegex::StackedRepetition),
            ("a{1001}", InvalidRegex::RepetitionSize),
            ("a{3,2}", InvalidRegex::RepetitionSize),
            ("(a{100}){11}", InvalidRegex::RepetitionSize),
            ("(a", InvalidRegex::Parenthesis),
            ("a)", InvalidRegex::Parenthesis),
            ("(?=a)", InvalidRegex::Group),
            ("(?<!a)b", InvalidRegex::Group),
            ("(?x)a", InvalidRegex::Group),
            ("(?P<n>a)(?P<n>b)", InvalidRegex::Group),
            ("(?i-)", InvalidRegex::Group),
            ("(a)\\1", InvalidRegex::Escape),
            ("\\u0041", InvalidRegex::Escape),
            ("[\\b]", InvalidRegex::Escape),
            ("\\x{100}", InvalidRegex::Escape),
            ("a\\", InvalidRegex::TrailingBackslash),
            ("[a", InvalidRegex::Bracket),
            ("[]", InvalidRegex::Bracket),
            ("[z-a]", InvalidRegex::Class),
            ("[[:foo:]]", InvalidRegex::Class),
            ("\\p{Alphabetic}", InvalidRegex::Class),
            ("(ab\\pL){1000}|[a-z0-9]{1000}", InvalidRegex::Size),
        ] {
            assert_eq!(check(bad), Err(why), "{bad}");
        }
        assert_eq!(check(&"(".repeat(500)), Err(InvalidRegex::Nesting));
    }
}
