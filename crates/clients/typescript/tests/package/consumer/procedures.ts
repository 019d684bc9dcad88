// In the form that `cirrus proc types --typescript` writes, but with narrower results, as an application may declare them.
import type { Key, Value } from "cirrus-db";

export interface Procedures {
  "bank.transfer": {
    keys: [from: Key, to: Key];
    args: [amount: number | bigint, note?: string | Uint8Array];
    result: Value;
    readOnly: false;
  };
  "bank.credit": { keys: [account: Key]; args: []; result: number | bigint; readOnly: true };
  "bank.report": { keys: [account: Key]; args: [filter: { [name: string]: Value }, ...rest: Value[]]; result: Value[]; readOnly: true };
  "bank.undeclared": { keys: [key: Key, ...moreKeys: Key[]]; args: Value[]; result: Value; readOnly: false };
}
