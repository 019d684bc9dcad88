import { useMemo, useState } from "preact/hooks";
import { Editor } from "../components/editor";
import { Notice } from "../components/feedback";
import { lintedLua } from "./lua";

export function LuaEditor({
  isTest = false,
  ...rest
}: {
  isTest?: boolean;
  value: string;
  onChange: (text: string) => void;
  onRun?: () => void;
}) {
  const [problems, setProblems] = useState<string[]>([]);
  const extension = useMemo(() => lintedLua(isTest, setProblems), []);
  return (
    <>
      <Editor label={isTest ? "Tests" : "Source"} extension={extension} {...rest} />
      {problems.length > 0 && (
        <Notice tone="warning">
          <ul>
            {problems.map((problem) => (
              <li>{problem}</li>
            ))}
          </ul>
        </Notice>
      )}
    </>
  );
}
