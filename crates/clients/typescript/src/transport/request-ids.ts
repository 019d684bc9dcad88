// Request ids make it safe to send a write again (docs/clients/retries.md).
import type { RequestId } from "../generated/application/cirrus/v1/common_pb.js";

/** How far a lane's sequences may run ahead of its oldest unanswered one: a quarter of the replies that a shard keeps for a session. */
const WINDOW = 1024;

/** One session. A slow request keeps all later replies of its lane unacknowledged, so a lane whose window is full is passed over. */
class Lane {
  readonly clientId = crypto.getRandomValues(new Uint8Array(16));
  readonly waiting = new Set<number>();
  next = 1;
  /** The oldest sequence that is waiting, or else `next`. */
  lowest = 1;

  settle(sequence: number): void {
    this.waiting.delete(sequence);
    while (this.lowest < this.next && !this.waiting.has(this.lowest)) this.lowest += 1;
  }
}

export interface Ticket {
  readonly id: RequestId;
  /** Says that the request will never be sent again. */
  settle(): void;
}

export class RequestIds {
  readonly #lanes: Lane[] = [];
  #clusterAheadMs = 0;

  begin(sentAtMs = Date.now() + this.#clusterAheadMs): Ticket {
    const lane = this.#laneWithRoom();
    const sequence = lane.next++;
    lane.waiting.add(sequence);
    const id: RequestId = {
      $typeName: "cirrus.v1.RequestId",
      clientId: lane.clientId,
      sequence: BigInt(sequence),
      acknowledgedBelow: BigInt(lane.lowest),
      // 0 would mean that the time is not stated.
      sentAtMs: BigInt(Math.max(1, sentAtMs)),
    };
    return { id, settle: () => lane.settle(sequence) };
  }

  /** Corrects the time in all later ids, after a shard has refused the time in one. */
  setClock(clockMs: number): void {
    this.#clusterAheadMs = clockMs - Date.now();
  }

  #laneWithRoom(): Lane {
    let lane = this.#lanes.find((candidate) => candidate.next - candidate.lowest < WINDOW);
    if (lane === undefined) this.#lanes.push((lane = new Lane()));
    return lane;
  }
}
