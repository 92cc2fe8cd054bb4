//! Fuzz targets for tokens and encrypted files. The parsers must detect any change to them.
use std::io::Read as _;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use time::OffsetDateTime;
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_pki::age::{AgeIdentity, AgeRecipient, DecryptingReader};
use ursa_pki::token::{
    self, DataplaneClaims, Revocations, SigningKey, TokenClaims, TokenKeySet, UnverifiedClaims, UserClaims, ZoneClaims, provider,
};
use ursa_runtime::text as tokens_in;

use super::{of_text, read_and_shown, text};

/// A signing key that is only used in tests.
const KEY: &[u8] = include_bytes!("../../../../shared/pki/tests/data/rsa.pkcs8.pem");
/// The Unix time at which the tokens are issued and validated.
const NOW: i64 = 1_800_000_000;
const DAY: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

/// Validates a token and returns its claims as text.
fn claims<C: TokenClaims + std::fmt::Debug>(token: &str, keys: &TokenKeySet, now: OffsetDateTime) -> Result<String, String> {
    let valid = token::validate::<C>(token, keys, &Revocations::new(), now);
    valid.map(|valid| format!("{:?}", valid.claims)).map_err(|why| why.to_string())
}

pub fn tokens() -> anyhow::Result<FuzzTarget> {
    let now = OffsetDateTime::from_unix_timestamp(NOW)?;
    let key = SigningKey::parse(KEY)?;
    let keys = TokenKeySet::from_iter([("1", key.verifying_key())]);
    let user = UserClaims {
        name: "mesh-system:admin".into(),
        groups: vec!["mesh-system:admin".into()],
    };
    let zone = ZoneClaims {
        zone: "east".into(),
        scope: vec!["cp".into()],
    };
    let proxy = DataplaneClaims {
        name: "web-1".into(),
        mesh: "default".into(),
        workload: "web".into(),
        ..DataplaneClaims::default()
    };
    let ours = [format!("{user:?}"), format!("{zone:?}"), format!("{proxy:?}")];
    let signed = [
        token::issue(&key, "1", &user, DAY, now)?.token,
        token::issue(&key, "1", &zone, DAY, now)?.token,
        token::issue(&key, "1", &proxy, DAY, now)?.token,
    ];
    let payload = |token: &String| BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap_or_default());
    let mut seeds = signed.iter().map(payload).collect::<Result<Vec<_>, _>>()?;
    seeds.extend(signed.iter().map(|token| token.as_bytes().to_vec()));
    let header = signed[0].split('.').next().unwrap_or_default().to_owned();

    let check = move |text: &str| -> FuzzCheckResult {
        // If the input is JSON, use it as a token's payload. Parse it without checking the signature, as the code that builds token error
        // messages does.
        if text.starts_with('{') {
            let token = format!("{header}.{}.AAAA", BASE64_URL_SAFE_NO_PAD.encode(text));
            let _issuer = provider::issuer(&token);
            let _who = UnverifiedClaims::of(&token);
            let faults = [
                token::visible_fault::<UserClaims>(&token, now),
                token::visible_fault::<ZoneClaims>(&token, now),
                token::visible_fault::<DataplaneClaims>(&token, now),
            ];
            return Ok(match faults.iter().any(Option::is_none) {
                true => ParseOutcome::Accepted,
                false => ParseOutcome::Refused(format!("{faults:?}")),
            });
        }
        let _keys = provider::OidcProviderKeys::read(text.as_bytes());
        let _found = tokens_in::jwt(text);
        let read = [
            claims::<UserClaims>(text, &keys, now),
            claims::<ZoneClaims>(text, &keys, now),
            claims::<DataplaneClaims>(text, &keys, now),
        ];
        let mut refusals = String::new();
        for read in read {
            match read {
                Ok(claims) if ours.contains(&claims) => return Ok(ParseOutcome::Accepted),
                Ok(claims) => return Err(format!("nobody has signed a token for {claims}")),
                Err(why) => refusals += &why,
            }
        }
        Ok(ParseOutcome::Refused(refusals))
    };
    Ok(FuzzTarget {
        seeds,
        words: "eyJ exp nbf jti Name name NAME Groups Zone Mesh Tags Workload iss aud",
        check: of_text(check),
    })
}

pub fn age() -> anyhow::Result<FuzzTarget> {
    let secret = include_str!("../../../../shared/pki/src/age/tests/identity.txt");
    let identities = AgeIdentity::read_all(secret)?;
    let recipient = identities
        .first()
        .map(|identity| identity.recipient().to_string())
        .unwrap_or_default();
    let check = move |input: &[u8]| -> FuzzCheckResult {
        let mut content = Vec::new();
        let file = DecryptingReader::new(&identities, input).map_err(std::io::Error::from);
        let mut refusals = match file.and_then(|mut file| file.read_to_end(&mut content)) {
            Ok(_) if [&b"hello"[..], b""].contains(&&*content) => return Ok(ParseOutcome::Accepted),
            Ok(_) => {
                return Err(format!(
                    "a file that was changed is opened: {:?}",
                    content.escape_ascii().to_string()
                ));
            }
            Err(why) => why.to_string(),
        };
        let text = match text(input) {
            Ok(text) => text,
            Err(_) => return Ok(ParseOutcome::Refused(refusals)),
        };
        match AgeIdentity::read_all(text) {
            Ok(_) => return Ok(ParseOutcome::Accepted),
            Err(why) => refusals += &why.to_string(),
        }
        match read_and_shown::<AgeRecipient>(text)? {
            ParseOutcome::Accepted => Ok(ParseOutcome::Accepted),
            ParseOutcome::Refused(why) => Ok(ParseOutcome::Refused(refusals + &why)),
        }
    };
    Ok(FuzzTarget {
        seeds: vec![
            include_bytes!("../../../../shared/pki/src/age/tests/short.age").to_vec(),
            include_bytes!("../../../../shared/pki/src/age/tests/empty.age").to_vec(),
            secret.as_bytes().to_vec(),
            recipient.into_bytes(),
        ],
        words: "age-encryption.org/v1 -> X25519 -> --- AGE-SECRET-KEY-1 age1",
        check: Box::new(check),
    })
}
