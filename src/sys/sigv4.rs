//! Signs requests to AWS with Signature Version 4. The functions are pure: the time is an argument.
//!
//! The algorithm is from "Signature Version 4 signing process" in the AWS Identity and Access
//! Management User Guide.

use data_encoding::HEXLOWER;
use ring::{digest, hmac};

use crate::secret_string::SecretString;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// The credentials of an AWS account, or of a compatible service.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The public id of the access key.
    pub access_key_id: String,
    /// The secret access key.
    pub secret: SecretString,
    /// The session token, which only temporary credentials have.
    pub session_token: Option<SecretString>,
}

/// The parts of an HTTP request that its signature covers.
pub struct SignableRequest<'a> {
    /// The HTTP method, such as `GET`.
    pub method: &'a str,
    /// The percent-encoded path of the URL.
    pub path: &'a str,
    /// The percent-encoded query, sorted by key.
    pub query: &'a str,
    /// The names and values of the headers to sign. The names must be in lower case and sorted, and
    /// must include `host` and `x-amz-date`.
    pub headers: &'a [(&'a str, &'a str)],
    /// The body of the request.
    pub body: &'a [u8],
    /// The AWS region, such as `us-east-1`.
    pub region: &'a str,
    /// The AWS service, such as `s3`.
    pub service: &'a str,
    /// The time of the request as `YYYYMMDDTHHMMSSZ`, which [`format_amz_date`] produces.
    pub date: &'a str,
}

/// Returns the value of the `Authorization` header that signs `request`.
pub fn authorization_header(credentials: &Credentials, request: &SignableRequest<'_>) -> String {
    let names: Vec<&str> = request.headers.iter().map(|(name, _)| *name).collect();
    let names = names.join(";");
    let day = request.date.get(..8).unwrap_or_default();
    let scope = format!("{day}/{}/{}/aws4_request", request.region, request.service);
    let to_sign = format!(
        "{ALGORITHM}\n{}\n{scope}\n{}",
        request.date,
        payload_hash(canonical_request(request, &names).as_bytes())
    );

    // Each HMAC is the key for the next one, and the last HMAC is the signature.
    let seed = zeroize::Zeroizing::new(format!("AWS4{}", credentials.secret.reveal()));
    let mut key = hmac::Key::new(hmac::HMAC_SHA256, seed.as_bytes());
    let mut signature = String::new();
    for part in [day, request.region, request.service, "aws4_request", &to_sign] {
        let tag = hmac::sign(&key, part.as_bytes());
        signature = HEXLOWER.encode(tag.as_ref());
        key = hmac::Key::new(hmac::HMAC_SHA256, tag.as_ref());
    }

    let id = &credentials.access_key_id;
    format!("{ALGORITHM} Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}")
}

fn canonical_request(request: &SignableRequest<'_>, names: &str) -> String {
    let mut headers = String::new();
    for (name, value) in request.headers {
        headers.push_str(name);
        headers.push(':');
        headers.push_str(value.trim());
        headers.push('\n');
    }
    let SignableRequest { method, path, query, body, .. } = request;
    format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{}", payload_hash(body))
}

/// Returns the SHA-256 of `bytes` in hexadecimal, as AWS expects it for a payload.
pub fn payload_hash(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref())
}

/// Formats seconds since 1970 as `YYYYMMDDTHHMMSSZ`, for the header `x-amz-date`.
pub fn format_amz_date(unix_seconds: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(unix_seconds);
    let text = humantime::format_rfc3339_seconds(time).to_string();
    text.chars().filter(|letter| !matches!(letter, '-' | ':')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example credentials of the test suite that AWS publishes.
    fn credentials() -> Credentials {
        Credentials {
            access_key_id: "AKIDEXAMPLE".to_owned(),
            secret: SecretString::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"),
            session_token: None,
        }
    }

    fn signature(
        method: &str,
        query: &str,
        headers: &[(&str, &str)],
        body: &str,
        service: &str,
    ) -> String {
        let request = SignableRequest {
            method,
            path: "/",
            query,
            headers,
            body: body.as_bytes(),
            region: "us-east-1",
            service,
            date: "20150830T123600Z",
        };
        authorization_header(&credentials(), &request)
    }

    const DATE: (&str, &str) = ("x-amz-date", "20150830T123600Z");
    const HOST: (&str, &str) = ("host", "example.amazonaws.com");

    /// The AWS Signature Version 4 test suite: get-vanilla, post-vanilla,
    /// post-x-www-form-urlencoded and get-vanilla-query-order-key-case.
    #[test]
    fn aws_signature_matches_the_published_test_vectors() {
        let form = ("content-type", "application/x-www-form-urlencoded");
        for (method, query, headers, body, expected) in [
            (
                "GET",
                "",
                &[HOST, DATE][..],
                "",
                "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31",
            ),
            (
                "POST",
                "",
                &[HOST, DATE],
                "",
                "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b",
            ),
            (
                "POST",
                "",
                &[form, HOST, DATE],
                "Param1=value1",
                "ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a",
            ),
            (
                "GET",
                "Param1=value1&Param2=value2",
                &[HOST, DATE],
                "",
                "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500",
            ),
        ] {
            let header = signature(method, query, headers, body, "service");
            assert!(header.ends_with(&format!("Signature={expected}")), "{header}");
        }
    }

    /// The worked example of the AWS General Reference: `ListUsers` of IAM.
    #[test]
    fn aws_signature_matches_the_documented_example() {
        let form = ("content-type", "application/x-www-form-urlencoded; charset=utf-8");
        let query = "Action=ListUsers&Version=2010-05-08";
        let header =
            signature("GET", query, &[form, ("host", "iam.amazonaws.com"), DATE], "", "iam");
        assert_eq!(
            header,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
        );
    }

    #[test]
    fn aws_dates_have_no_punctuation() {
        assert_eq!(format_amz_date(1_440_938_160), "20150830T123600Z");
    }
}
