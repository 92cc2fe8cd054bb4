//! Extracts a token (or key) from text that a user copied from a terminal, a mail, a header or a secret store.
//!
//! Quotes and white space around the token are ignored. An error says how to correct the text, and never contains any part of the token. A
//! truncated or malformed token is detected here, because a server would reject it without saying what is wrong. Whether a well-formed
//! token is valid is for the control plane to decide.
//!
//! Source: RFC 7515, 3.1 (three parts in base64url, joined by dots); Kuma signs tokens with RS256.
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};

/// Quotation marks, as shells, YAML, JSON and mail programs write them.
const QUOTES: [char; 8] = ['"', '\'', '`', '“', '”', '„', '‘', '’'];
/// Prefix of the token in an `Authorization` header. Source: RFC 6750, 2.1.
const SCHEME: &str = "bearer ";
/// Each JWT has two dots, between its three parts.
const DOTS: usize = 2;
/// Prefix of every JWT: `{"` in base64url.
const JWT: &str = "eyJ";
/// The plausible lengths of an RSA signature in bytes, as (minimum, step). A signature is as long as its key, and keys have at least 1024
/// bits, in multiples of 256 bits.
const RSA_BYTES: (usize, usize) = (128, 32);

/// Why a text is not a usable token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenTextError {
    #[error("there is nothing in it")]
    Empty,
    #[error("there is more than one token in it: leave only one")]
    Several,
    #[error("there is a name with `=` in front of the token: remove it")]
    Named,
    #[error("there is something other than a token in it")]
    Other,
    #[error("the token is incomplete: copy it again, from the first character to the last")]
    Cut,
    #[error("it is not a token: a token has three parts, separated by dots")]
    NoJwt,
}

/// Extracts the token (or key) from a text that contains nothing else. Removes surrounding white space and quotes, line breaks that a terminal
/// inserted, a `Bearer` prefix, and comment lines that begin with `#`.
///
/// # Errors
/// The text contains no token, or more than one.
pub fn token(text: &str) -> Result<String, TokenTextError> {
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    let dots = |text: &str| text.matches('.').count();
    // A line with two dots holds a whole JWT, so two such lines are two tokens.
    if lines.iter().filter(|line| dots(line) >= DOTS).count() > 1 {
        return Err(TokenTextError::Several);
    }
    let whole = lines.concat();
    let bare = whole.trim_matches(QUOTES);
    let scheme = bare.get(..SCHEME.len()).filter(|begin| begin.eq_ignore_ascii_case(SCHEME));
    let bare = scheme.and_then(|scheme| bare.get(scheme.len()..)).unwrap_or(bare).trim();
    match bare {
        "" => Err(TokenTextError::Empty),
        _ if dots(bare) >= 2 * DOTS => Err(TokenTextError::Several),
        token if token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.to_owned()),
        _ => Err(TokenTextError::Other),
    }
}

/// Like [`token`], but also checks that the token is a complete JWT, as the tokens of users, zones and proxies are.
///
/// # Errors
/// The text is not exactly one complete JWT.
pub fn jwt(text: &str) -> Result<String, TokenTextError> {
    let token = token(text)?;
    if token
        .split_once('=')
        .is_some_and(|(_, behind)| behind.trim_matches(QUOTES).starts_with(JWT))
    {
        return Err(TokenTextError::Named);
    }
    check(&token).map(|()| token)
}

/// Checks that the text is exactly one complete JWT.
fn check(text: &str) -> Result<(), TokenTextError> {
    let object = |part: &str| {
        let bytes = URL_SAFE_NO_PAD.decode(part).ok()?;
        serde_json::from_slice::<Map<String, Value>>(&bytes).ok()
    };
    let mut parts = text.split('.');
    let header = parts.next().and_then(object).ok_or(TokenTextError::NoJwt)?;
    parts.next().and_then(object).ok_or(TokenTextError::Cut)?;
    let signature = parts.next().and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
    let signature = signature.ok_or(TokenTextError::Cut)?;
    let is_rsa = header
        .get("alg")
        .and_then(Value::as_str)
        .is_some_and(|algorithm| algorithm.starts_with("RS"));
    let (least, step) = if is_rsa { RSA_BYTES } else { (1, 1) };
    if signature.len() < least || !signature.len().is_multiple_of(step) {
        return Err(TokenTextError::Cut);
    }
    parts.next().map_or(Ok(()), |_| Err(TokenTextError::NoJwt))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_extracted_from_surrounding_text() {
        for text in [
            "ey.J-w.s_g",
            " ey.J-w.s_g \n\n",
            "\"ey.J-w.s_g\"\n",
            "'ey.J-w.s_g'",
            "“ey.J-w.s_g”",
            "# of zone east\ney.J-w.s_g\n",
            "ey.J-w.s_g\n  # until May\n",
            "ey.J-\nw.s_g\n",
            "Bearer ey.J-w.s_g",
            "bearer  ey.J-w.s_g",
        ] {
            assert_eq!(token(text).as_deref(), Ok("ey.J-w.s_g"), "{text:?}");
        }
        assert_eq!(token("c2VjcmV0==\n").as_deref(), Ok("c2VjcmV0=="));
        for (text, error) in [
            ("", TokenTextError::Empty),
            ("\n# later\n", TokenTextError::Empty),
            ("\"\"", TokenTextError::Empty),
            ("a.b.c\nd.e.f\n", TokenTextError::Several),
            ("a.b.c d.e.f", TokenTextError::Several),
            ("the token is a.b.c", TokenTextError::Other),
            ("tökén", TokenTextError::Other),
        ] {
            assert_eq!(token(text), Err(error), "{text:?}");
        }
    }

    fn whole() -> String {
        let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let payload = r#"{"Name":"web-1","Mesh":"default","Tags":{},"Workload":"web","exp":1893456000}"#;
        let header = r#"{"alg":"RS256","kid":"1","typ":"JWT"}"#;
        [part(header.as_bytes()), part(payload.as_bytes()), part(&[7; 256])].join(".")
    }

    #[test]
    fn complete_jwt_is_accepted_and_truncated_one_explained() {
        let token = whole();
        let (half, rest) = token.split_at(64);
        let (front, signature) = token.rsplit_once('.').unwrap();
        for text in [
            token.clone(),
            format!(" \r\n{token}\r\n\r\n"),
            format!("# of web-1\n{token}\n"),
            format!("\"{token}\"\n"),
            format!("{half}\r\n {rest}"),
        ] {
            assert_eq!(jwt(&text).as_ref(), Ok(&token), "{text:?}");
        }
        for (text, wanted) in [
            ("\n".to_owned(), TokenTextError::Empty),
            (half.to_owned(), TokenTextError::Cut),
            (front.to_owned(), TokenTextError::Cut),
            (format!("{front}."), TokenTextError::Cut),
            (format!("{front}.{}", &signature[..200]), TokenTextError::Cut),
            (token[..token.len() - 1].to_owned(), TokenTextError::Cut),
            (format!("{half}\n{}", &rest[..20]), TokenTextError::Cut),
            (rest.to_owned(), TokenTextError::NoJwt),
            (format!("{token}\n{token}\n"), TokenTextError::Several),
            (format!("{token}.{token}"), TokenTextError::Several),
            (format!("token={token}"), TokenTextError::Named),
            (format!("KUMA_TOKEN='{token}'"), TokenTextError::Named),
            (format!("export TOKEN={token}"), TokenTextError::Other),
            ("Error: Unauthorized".to_owned(), TokenTextError::Other),
            ("<html>".to_owned(), TokenTextError::NoJwt),
        ] {
            let told = jwt(&text).unwrap_err();
            assert_eq!(told, wanted, "{text:?}");
            assert!(!told.to_string().contains(JWT));
        }
    }
}
