<pacemaker-result api-version="2.25" request="stonith_admin --history=n2 --verbose --output-as=xml">
  <list name="fencing history" count="6">
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="success" delegate="n1" completed="2026-12-17 10:55:31 +01:00"/>
    <fence_event action="off" target="n2" client="stonith_admin.2845" origin="n1" status="success" delegate="a human" completed="2026-12-17 10:54:34 +01:00"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="failed" completed="2026-12-17 10:54:12 +01:00"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="failed" completed="2026-12-17 10:54:10 +01:00"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="success" delegate="n1" completed="2026-12-17 10:53:37 +01:00"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="success" delegate="n1" completed="2026-12-17 10:49:31 +01:00"/>
  </list>
  <status code="0" message="OK"/>
</pacemaker-result>
