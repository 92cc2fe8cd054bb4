//! Reads certificates and private keys from PEM files, even if an editor or copy and paste has changed their layout. Error messages are
//! written for the person who made the file. Nothing is skipped silently: a PEM section is read wherever it is in the file, and a damaged
//! section is an error.
use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";
/// The error message for a binary file, which is most likely DER.
pub(super) const BINARY: &str = "it is not a PEM file; if it is in DER, `openssl x509 -inform der -in FILE` prints a certificate as PEM, and \
                                 `openssl pkey -inform der -in FILE` a key";

/// Normalizes a text to the form that every PEM parser accepts. Removes the white space and quotes that YAML or JSON put around lines. Starts each
/// section on a new line, even if a file without a final line feed was concatenated with another.
pub(super) fn tidy(text: &str) -> String {
    let text = text
        .replace("\\r", "")
        .replace("\\n", "\n")
        .replace("----------BEGIN ", "-----\n-----BEGIN ");
    let mut tidy = String::with_capacity(text.len() + 1);
    for line in text.lines() {
        tidy.push_str(line.trim_matches(|c: char| c.is_whitespace() || c == '"' || c == '\''));
        tidy.push('\n');
    }
    tidy
}

/// The certificates, at least one, in a text that [`tidy`] returned.
pub(super) fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| damage(&error))?;
    if found.is_empty() {
        return Err(format!("no certificate in it{}", instead(text)));
    }
    Ok(found)
}

/// The private key in a text that [`tidy`] returned.
pub(super) fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, String> {
    // PKCS#8 marks encryption in the label, and older formats do so in a header (RFC 1421).
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(
            "the key is encrypted with a password, which nobody could enter here: `openssl pkey -in FILE` prints it without".to_owned(),
        );
    }
    match PrivateKeyDer::from_pem_slice(text.as_bytes()) {
        Ok(key) => Ok(key),
        Err(Error::NoItemsFound) => Err(format!("no private key in it{}", instead(text))),
        Err(error) => Err(damage(&error)),
    }
}

/// Describes what a PEM text contains instead of the expected certificate or key, for an error message.
fn instead(text: &str) -> String {
    let labels: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix(BEGIN)?.strip_suffix(DASHES))
        .collect();
    match labels.is_empty() {
        true => format!(": PEM has lines such as `{BEGIN}CERTIFICATE{DASHES}`"),
        false => format!(", but {}", labels.join(", ")),
    }
}

fn damage(error: &Error) -> String {
    match error {
        Error::MissingSectionEnd { .. } => "it is cut short: a line `-----END ...` is missing".to_owned(),
        Error::IllegalSectionStart { line } => format!("the line {:?} is damaged", String::from_utf8_lossy(line)),
        _ => "the data between a BEGIN line and its END line is damaged".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate() -> String {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap();
        params.self_signed(&key).unwrap().pem()
    }

    #[test]
    fn every_certificate_is_read_from_an_untidy_pem_file() {
        let (one, two) = (certificate(), certificate());
        let wanted = certificates(&format!("{one}{two}")).unwrap();
        assert_eq!(wanted.len(), 2);
        let indented = |text: &str| text.lines().map(|line| format!("    {line}\n")).collect::<String>();
        for (what, text) in [
            ("with text around", format!("Issuer: one\n{one}\n\nIssuer: two\n{two}# end\n")),
            ("without a line end between them", format!("{}{two}", one.trim_end())),
            ("out of YAML", format!("ca: |\n{}{}", indented(&one), indented(&two))),
            ("out of JSON", format!("\"{}\"", format!("{one}{two}").replace('\n', "\\n"))),
            ("with blanks at the ends", format!("{one}{two}").replace('\n', "  \r\n")),
        ] {
            assert_eq!(certificates(&tidy(&text)).as_ref(), Ok(&wanted), "{what}");
        }
        assert_eq!(tidy(&one), one, "what is tidy stays as it is");
    }

    #[test]
    fn pem_errors_are_explained_without_parser_jargon() {
        let good = certificate();
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        let cut = good.split("-----END").next().unwrap().to_owned();
        let no_dashes = good.replacen("CERTIFICATE-----", "CERTIFICATE---", 1);
        for (text, wanted) in [
            ("", "no certificate in it: PEM has lines such as"),
            (key.as_str(), "no certificate in it, but PRIVATE KEY"),
            (cut.as_str(), "cut short"),
            (no_dashes.as_str(), "the line \"-----BEGIN CERTIFICATE---\" is damaged"),
            ("-----BEGIN CERTIFICATE-----\n?!\n-----END CERTIFICATE-----\n", "is damaged"),
        ] {
            let told = certificates(&tidy(text)).unwrap_err();
            assert!(told.contains(wanted), "{told}");
        }
        for (text, wanted) in [
            (good.as_str(), "no private key in it, but CERTIFICATE"),
            (
                "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
                "openssl pkey",
            ),
            (
                "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,0A\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
                "openssl pkey",
            ),
        ] {
            let told = private_key(&tidy(text)).unwrap_err();
            assert!(told.contains(wanted), "{told}");
        }
        assert!(private_key(&tidy(&key)).is_ok());
    }
}
