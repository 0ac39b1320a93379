//! Tests of the providers against servers with fixed responses.

use acme_core::dns::{TsigAlgorithm, TsigKey};
use hickory_server::proto::rr::RecordType;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::*;

fn record() -> TxtRecord {
    TxtRecord {
        name: "_acme-challenge.a.shop.example".into(),
        value: "v".into(),
    }
}

/// Starts a server that sends these responses. Its task returns the requests, each as
/// `METHOD PATH TOKEN BODY`.
async fn serve(responses: Vec<(u16, Value)>) -> (String, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let task = tokio::spawn(async move {
        let mut requests = Vec::new();
        for (status, response) in responses {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
            }
            let header = |start: &str| head.lines().find_map(|line| line.strip_prefix(start));
            let mut body =
                vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut body).await.unwrap();
            let line = head.split(" HTTP/").next().unwrap();
            let token = header("authorization: Bearer ").unwrap();
            requests.push(format!(
                "{line} {token} {}",
                String::from_utf8(body).unwrap()
            ));
            let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{response}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        requests
    });
    (url, task)
}

#[tokio::test]
async fn cloudflare_changes_only_the_record_with_the_value() {
    let ok = |result: Value| (200, json!({"success": true, "result": result}));
    let other = json!({"id": "1", "content": "w"});
    let own = json!({"id": "2", "content": "\"v\""});
    for (change, existing, expected) in [
        (
            Change::Add,
            json!([other]),
            Some("POST /zones/z/dns_records t {"),
        ),
        (Change::Add, json!([other, own]), None),
        (
            Change::Remove,
            json!([other, own]),
            Some("DELETE /zones/z/dns_records/2 t"),
        ),
        (Change::Remove, json!([other]), None),
    ] {
        let mut responses = vec![ok(json!([])), ok(json!([{"id": "z"}])), ok(existing)];
        responses.extend(expected.map(|_| ok(json!({}))));
        let (url, server) = serve(responses).await;
        apply(
            &Provider::Cloudflare {
                url,
                token: "t".into(),
            },
            change,
            &record(),
        )
        .await
        .unwrap();
        let requests = server.await.unwrap();
        assert_eq!(
            requests[..2],
            [
                "GET /zones?name=a.shop.example t ",
                "GET /zones?name=shop.example t "
            ]
        );
        assert!(
            expected.is_none_or(|start| requests[3].starts_with(start)),
            "{requests:?}"
        );
    }
    let (url, _server) = serve(vec![(
        403,
        json!({"errors": [{"message": "Invalid token"}]}),
    )])
    .await;
    let failure = apply(
        &Provider::Cloudflare {
            url,
            token: "t".into(),
        },
        Change::Add,
        &record(),
    )
    .await
    .unwrap_err();
    assert!(
        failure
            .message
            .ends_with("Cloudflare answers 403 Forbidden: Invalid token"),
        "{failure:?}"
    );
}

#[tokio::test]
async fn webhook_gets_the_requests_of_lego() {
    let (url, server) = serve(vec![(200, Value::Null), (500, Value::Null)]).await;
    let provider = Provider::Webhook {
        url,
        token: Some("t".into()),
    };
    apply(&provider, Change::Add, &record()).await.unwrap();
    assert!(apply(&provider, Change::Remove, &record()).await.is_err());
    let body = r#"{"fqdn":"_acme-challenge.a.shop.example.","value":"v"}"#;
    assert_eq!(
        server.await.unwrap(),
        [
            format!("POST /present t {body}"),
            format!("POST /cleanup t {body}")
        ]
    );
}

#[test]
fn signature_agrees_with_that_of_dnspython() {
    let mut message = exchange::query_message(
        exchange::fully_qualified("shop.example").unwrap(),
        RecordType::SOA,
    );
    message.metadata.id = 7;
    let key = TsigKey {
        name: "key.shop.example".into(),
        algorithm: TsigAlgorithm::Sha256,
        secret: b"secret".into(),
    };
    let signed = rfc2136::sign(
        message,
        &key,
        Timestamp::from_second(1_700_000_000).unwrap(),
    )
    .unwrap();
    let signed: String = signed
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect();
    assert!(
        signed.contains("d8ff86f79c42a7addecb1ad7a20d57b3e4104ab6b996545e0de8f65f3500b705"),
        "{signed}"
    );
}
