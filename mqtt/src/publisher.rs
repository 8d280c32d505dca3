//! The task that owns a destination's connection, and matches the broker's responses to its messages.

use std::collections::VecDeque;
use std::future::pending;

use einmal::relay::Undelivered;
use rumqttc::{DisconnectReasonCode as Reason, Packet, PubAckReason, Publish};
use tokio::sync::{mpsc, oneshot};

use crate::MqttConnection;
use crate::link::{Error, Link, Session};

type Reply = oneshot::Sender<Result<PubAckReason, Undelivered>>;
pub(crate) type Request = (Publish, Reply);

/// Publishes until the connection ends or the destination is dropped. It resends nothing, because the relay does.
pub(crate) async fn run(connection: MqttConnection, session: Session, mut requests: mpsc::Receiver<Request>) {
    let mut in_flight = VecDeque::new();
    let Err(error) = publish(&connection, &session, &mut requests, &mut in_flight).await else { return };
    connection.certificate_advice().log(&connection.address(), &error);
    let problem = format!("can't publish to the MQTT broker {}: {error}", connection.address());
    requests.close();
    if let Error::Disconnected(
        Reason::MalformedPacket
        | Reason::PacketTooLarge
        | Reason::PayloadFormatInvalid
        | Reason::TopicNameInvalid,
    ) = error
        && let Some((_, oldest)) = in_flight.pop_front()
    {
        // The broker responds in order. Without a counted attempt, this message would end every connection.
        let _ = oldest.send(Err(Undelivered::failed(&problem)));
    }
    for (_, reply) in in_flight {
        let _ = reply.send(Err(Undelivered::down(&problem)));
    }
    while let Some((_, reply)) = requests.recv().await {
        let _ = reply.send(Err(Undelivered::down(&problem)));
    }
}

async fn publish(
    connection: &MqttConnection,
    session: &Session,
    requests: &mut mpsc::Receiver<Request>,
    in_flight: &mut VecDeque<(u16, Reply)>,
) -> Result<(), Error> {
    let (mut link, response) = Link::open(connection, session).await?;
    let window = usize::from(response.properties.and_then(|all| all.receive_max).unwrap_or(u16::MAX));
    let mut pkid = 0_u16;
    loop {
        let next_id = pkid.checked_add(1).unwrap_or(1);
        let has_room =
            in_flight.len() < window && in_flight.front().is_none_or(|(oldest, _)| *oldest != next_id);
        let abandoned = async {
            match in_flight.front_mut() {
                Some((_, reply)) => reply.closed().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            // Nothing may be sent after its time limit, so the connection is dropped with its buffer.
            () = abandoned => return Ok(()),
            request = requests.recv(), if has_room => {
                let Some((publish, reply)) = request else { break };
                if !reply.is_closed() {
                    pkid = next_id;
                    match link.send(&Packet::Publish(Publish { pkid, ..publish })) {
                        Ok(()) => in_flight.push_back((pkid, reply)),
                        Err(error) => drop(reply.send(Err(Undelivered::failed(error)))),
                    }
                }
            }
            packet = link.next() => {
                if let Packet::PubAck(ack) = packet?
                    && let Some(index) = in_flight.iter().position(|(id, _)| *id == ack.pkid)
                    && let Some((_, reply)) = in_flight.remove(index)
                {
                    let _ = reply.send(Ok(ack.reason));
                }
            }
        }
    }
    link.close().await;
    Ok(())
}
