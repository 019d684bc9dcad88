// Each kind of job has its own request that ends or pauses it.
import { Backups } from "cirrus-db/v1/backups";
import { Cluster, type Job, JobKind } from "cirrus-db/v1/cluster";
import { History } from "cirrus-db/v1/history";
import { BackfillState, Procedures } from "cirrus-db/v1/procedures";
import { Sql, SqlRolloutState } from "cirrus-db/v1/sql";
import { db } from "../session";

export interface Cancellation {
  verb: "End" | "Pause";
  consequence: string;
  send: () => Promise<unknown>;
}

/** Returns how to stop a job, or `undefined` if that is impossible. */
export function cancellationOf({ kind, number, subject }: Job): Cancellation | undefined {
  switch (kind) {
    case JobKind.RESTORE:
      return {
        verb: "End",
        consequence: "The cluster removes all that the restore has loaded, and then serves again without any data.",
        send: () => db.raw.send(Backups.method.cancelRestore, { jobId: number }),
      };
    case JobKind.SINGLE_BACKUP:
      return {
        verb: "End",
        consequence: `The cluster stops writing to ${subject}. The complete backups there stay.`,
        send: () => db.raw.send(Backups.method.stopBackups, { url: subject }),
      };
    case JobKind.MOVES:
      return {
        verb: "Pause",
        consequence: "The moves and splits wait until you run `cirrus cluster resume`.",
        send: () => db.raw.send(Cluster.method.pauseMoves, {}),
      };
    case JobKind.USER_RESTORE:
      return {
        verb: "End",
        consequence:
          "The users who are restored already stay so, and the others stay unchanged. If the restore includes partners, " +
          "transactions between the two groups may then be split.",
        send: () => db.raw.send(History.method.cancelUserRestore, { restoreId: number }),
      };
    case JobKind.BACKFILL:
      return {
        verb: "End",
        consequence: "The backfill calls no further user, and cannot be resumed. What it has changed stays so.",
        send: () => db.raw.send(Procedures.method.changeBackfill, { backfillId: number, state: BackfillState.CANCELLED }),
      };
    case JobKind.ROLLOUT:
      return {
        verb: "Pause",
        consequence: "The rollout waits until you resume it on the page Schemas.",
        send: () => db.raw.send(Sql.method.changeRollout, { dbname: subject, state: SqlRolloutState.PAUSED }),
      };
    case JobKind.TIMERS:
      return {
        verb: "End",
        consequence: "What the job has changed stays so, and the other timers and messages run again.",
        send: () => cancelTimerJob(subject),
      };
    // Stopping the archive's backup would end all archiving.
    case JobKind.ARCHIVE_BACKUP:
    case JobKind.UNSPECIFIED:
      return undefined;
  }
}

async function cancelTimerJob(jobId: string): Promise<void> {
  const { progress } = await db.raw.send(Procedures.method.cancelTimerJob, { jobId });
  if (!progress?.isCancelled) throw new Error("The job had finished already.");
}
